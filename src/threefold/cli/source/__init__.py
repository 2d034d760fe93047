"""The verb `threefold source`."""
