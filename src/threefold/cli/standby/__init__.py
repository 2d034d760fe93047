"""The verb `threefold standby`."""
