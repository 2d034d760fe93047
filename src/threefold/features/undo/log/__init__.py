"""Reads the log in the stores: its transactions, how many rows they changed, and the names of their tables.

Start with scanner.py, which finds moments and transactions in the log and reads their events. change_list.py uses it to
list the transactions of a period. The WAL names only relation files, so file_names.py turns the counts by file into
counts by table. It takes the names from file_names.py, which server_names.py fills for each database from the live
catalog and the log. server_names.py searches the log for the names of dropped tables.
"""
