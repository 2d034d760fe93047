"""Handles rows where the subscription cannot: loading, comparing, and transactions of a migration.

table_check.py chooses the tables that are pending or due, and takes a snapshot of the source with source_snapshot.py.
compare.py then compares a table's rows on both servers, and table_check.py replaces the rows that differ.

bridge.py applies the transactions at which the subscription has stopped, and alters a table so that it accepts their
rows. Both ways read a slot with slot_changes.py, whose messages pgoutput.py decodes.
"""
