"""The verb `threefold plan`."""
