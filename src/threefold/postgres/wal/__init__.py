"""Reads and rewrites the bytes of the write-ahead log: pages, records, rows and timelines."""
