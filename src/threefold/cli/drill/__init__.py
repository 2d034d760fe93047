"""The verb `threefold drill`."""
