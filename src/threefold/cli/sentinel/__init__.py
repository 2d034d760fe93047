"""The verb `threefold sentinel`."""
