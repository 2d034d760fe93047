"""Fetches the log into ``pg_wal``, and ends it at the position where the replay has to stop."""
