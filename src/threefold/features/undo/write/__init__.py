"""Compares the images of rows with the live rows, and writes the old values in one transaction.

Read stage.py first, for the terms of all SQL here. A *stage* is a temporary table with the images of one table, and a
row is known by its number in the stage. Then follow transaction.py, which runs these steps:

1. write_preparation.py loads the stages, chooses the rows (chosen_rows.py), checks the privileges,
   and finds the live rows where a key does not settle that, or was reused (reused_keys.py).
2. apply_rule.py locks and compares the live rows. It finds the columns that triggers write by a trial (triggers.py) and
   from their source (trigger_source.py), and makes a plan for each table.
3. row_writer.py carries the plans out, also where rows have exchanged unique values. screening.py finds the rows that
   constraints do not allow. moved_keys.py handles changed keys.
4. returned_rows.py corrects what triggers did to the returned rows, side_effects.py finds what else they did, and
   `advance_sequences` moves sequences past the returned rows.
5. write_report.py describes the result. gone_files.py checks and restores the rows' files.
6. undo/audit_trail.py records the write before and after its commit.

All steps use statements.py for SQL, and live_rows.py to run it in savepoints and to follow foreign keys.
"""
