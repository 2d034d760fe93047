"""The verb `threefold alerts`."""
