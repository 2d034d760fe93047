"""The verb `threefold store`."""
