"""The verb `threefold service`."""
