"""Restores a working PostgreSQL from the snapshots and the log in the stores (docs/reference/format-vault.md)."""
