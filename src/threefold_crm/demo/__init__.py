"""The demo on one machine: protects a database, destroys it, recovers it, and compares it with a separate ledger."""
