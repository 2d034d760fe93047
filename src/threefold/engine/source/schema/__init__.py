"""Gives the copy the schema, roles and privileges of the source. Start at `sync.py`."""
