"""Compares the images of rows with the live rows, and writes the old values in one transaction.

Read stage.py first, for the terms of all SQL here. A *stage* is a temporary table with the images of one table, and a
row is known by its number in the stage. Then follow transaction.py, which runs these steps:

1. write_preparation.py loads the stages (write_preparation.py), chooses the rows (chosen_rows.py), checks the
   privileges (rights.py), and finds the live rows where a key does not settle that (write_preparation.py).
2. apply_rule.py locks and compares the live rows. It finds the columns that triggers write by a trial (triggers.py) and
   from their source (trigger_source.py), and makes a plan for each table.
3. row_writer.py carries the plans out. screening.py finds the rows that constraints do not allow. row_writer.py,
   moved_keys.py and moved_keys.py handle exchanged unique values and changed keys.
4. returned_rows.py corrects what triggers did to the returned rows, side_effects.py finds what else they did, and
   advance_sequences.py moves sequences past the returned rows.
5. write_report.py, write_report.py and write_report.py describe the result. gone_files.py and gone_files.py check and
   restore the rows' files.
6. features/undo/audit_trail.py records the write before and after its commit.

All steps use statements.py for SQL, live_rows.py to run it in savepoints, and live_rows.py to follow foreign keys.
"""
