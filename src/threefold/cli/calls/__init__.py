"""The verb `threefold calls`."""
