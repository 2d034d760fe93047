"""Keeps a copy of a managed PostgreSQL by logical replication. Start at `follower.py`."""
