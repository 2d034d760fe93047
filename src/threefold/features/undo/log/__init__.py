"""Reads the log in the stores: its transactions, how many rows they changed, and the names of their tables.

Start with scanner.py, which finds moments and transactions in the log and reads their events. change_list.py uses it to
list the transactions of a period. The WAL names only relation files, so file_names.py turns the counts by file into
counts by table. server_names.py gives it the names for each database from the live catalog, and searches the log for
those of dropped tables.
"""
