"""Handles rows where the subscription cannot: loading, comparing, and transactions of a migration."""
