"""The verb `threefold records`."""
