"""The verb `threefold check`."""
