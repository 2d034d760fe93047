"""The verb `threefold init`."""
