"""The verb `threefold cost`."""
