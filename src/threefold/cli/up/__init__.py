"""The verb `threefold up`."""
