"""Upgrades of Threefold and of the protected PostgreSQL (docs/adr/0014-upgrades.md)."""
