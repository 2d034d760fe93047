"""The verb `threefold prune`."""
