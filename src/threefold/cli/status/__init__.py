"""The verb `threefold status`."""
