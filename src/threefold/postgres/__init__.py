"""PostgreSQL's formats, protocols and processes, without any knowledge of stores.

The modules at this level find its programs, and connect to a server for SQL.
"""
