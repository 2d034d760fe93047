"""Reads and edits PostgreSQL's configuration files, for every step of a recovery that changes them."""
