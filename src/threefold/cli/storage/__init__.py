"""The verb `threefold storage`."""
