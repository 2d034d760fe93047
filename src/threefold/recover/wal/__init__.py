"""Fetches the log into ``pg_wal``, and ends it at the position where the replay has to stop.

Begin with `wal_files.py`, which fetches the log, and for a target time ends soon after that time. The bytes pass
through `wal_scan.py`, which rewrites CREATE TABLESPACE and keeps the records that a recovery has to know, and
`pg_wal.py` writes them as segment files.

`stop_point.py` then finds the exact end of the replay and cuts the WAL there. It searches the files with
`restored_wal.py`, and `uncommitted.py` handles statements such as a DROP DATABASE that had not committed at the target.

A long log is replayed while it is fetched: `wal_feed.py` finds how far that is safe, and sets the pace.
"""
