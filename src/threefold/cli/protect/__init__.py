"""The verb `threefold protect`."""
