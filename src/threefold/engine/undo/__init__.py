"""Takes back one transaction, or restores single records, and keeps newer work (docs/explanation/records.md)."""
