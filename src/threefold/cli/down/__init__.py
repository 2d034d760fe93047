"""The verb `threefold down`."""
