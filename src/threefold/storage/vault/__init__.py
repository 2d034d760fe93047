"""Snapshots: base backups, stored as encrypted, deduplicated chunks in packs (docs/reference/format-vault.md)."""
