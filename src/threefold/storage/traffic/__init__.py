"""Counts the requests to the stores, and has the providers' prices for them. `threefold cost` predicts the bill."""
