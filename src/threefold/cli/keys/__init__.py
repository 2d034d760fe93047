"""The verb `threefold keys`."""
