"""Permanent erasure of personal data, which also applies after a recovery."""
