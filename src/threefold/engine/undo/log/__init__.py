"""Reads the log: transactions, their counts, and the names of their tables."""
