"""Describes a recovery: its target, the log that it reads, and the snapshot that it starts from."""
