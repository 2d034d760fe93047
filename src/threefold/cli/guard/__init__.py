"""The verb `threefold guard`."""
