"""The CRM's tables, as numbered SQL files. migrate.py applies them in order."""

from __future__ import annotations

# The tables that the demo records in its ledger and verifies after a recovery.
TABLES = ("accounts", "contacts", "products", "queries", "requests", "interactions")
