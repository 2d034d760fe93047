"""Checks stored data without restoring it (`threefold verify`), and a recovered database with pg_amcheck.

`recover/verify_stored.py` checks the snapshots and the log, and defines the report. `recover/verify_stored.py` adds the
sets of the application's files to it. `recover/amcheck.py` runs pg_amcheck for a drill.
"""
