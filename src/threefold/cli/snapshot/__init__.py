"""The verb `threefold snapshot`."""
