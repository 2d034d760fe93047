"""Runs commands as jobs, and keeps their records: the audit trail of the console."""
