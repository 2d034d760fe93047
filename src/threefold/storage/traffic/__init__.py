"""Counts the requests to the stores and saves the counts, from which `threefold cost` predicts the bill."""
