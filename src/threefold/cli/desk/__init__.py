"""The verb `threefold desk`."""
