"""The verb `threefold recover`."""
