"""Completes the restored folder, and lets PostgreSQL replay the log until the server can be opened."""
