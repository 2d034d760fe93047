"""Checks stored data without restoring it (`threefold verify`), and a recovered database with pg_amcheck."""
