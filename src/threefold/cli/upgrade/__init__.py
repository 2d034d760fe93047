"""The verb `threefold upgrade`."""
