"""The verb `threefold demo`."""
