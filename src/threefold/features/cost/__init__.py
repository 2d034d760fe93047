"""Calculates the yearly cost of protection from measured requests and a price table, and compares alternatives."""
