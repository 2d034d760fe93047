"""Measures what the protection uses, and makes the report of `threefold cost` with the rules of operations/cost."""
