"""The verb `threefold list`."""
