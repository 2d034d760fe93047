"""Data exchange: CSV import and export, and webhooks."""
