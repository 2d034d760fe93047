"""Checks stored data without restoring it (`threefold verify`), and a recovered database with pg_amcheck.

`verify.py` checks the snapshots and the log, and defines the report. `verify.py` adds the sets of the
application's files to it. `database_check.py` runs pg_amcheck for a drill.
"""
