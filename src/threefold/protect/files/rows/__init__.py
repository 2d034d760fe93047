"""Finds out which files the rows of the database refer to, and so which rows lack their file.

references.py runs a set's reference query. row_queries.py does that on the primary, in each database of the set, and
row_findings.py describes the result. elsewhere.py and protect/applications/left_out.py find files that no set protects.
lacking_files.py remembers the files that rows lacked at a recovery.
"""
