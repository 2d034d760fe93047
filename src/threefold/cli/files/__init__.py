"""The verb `threefold files`."""
