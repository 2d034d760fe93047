"""The verb `threefold verify`."""
