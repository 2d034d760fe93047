"""Reads the log in the stores: its transactions, how many rows they changed, and the names of their tables.

Start with scanner.py, which finds moments and transactions in the log and reads their events. change_list.py uses it to
list the transactions of a period. The WAL names only relation files, so file_names.py turns the counts by file into
counts by table. server_names.py gives it the names for each database from the live catalog, and searches the log for
those of dropped tables. alert_rules.py says which transaction is a mass change.

stored_evidence.py serves a recovery, which has no server. It takes the names from a snapshot (stored_names.py), and
row_harm.py decides which changes have encrypted or destroyed rows.
"""
