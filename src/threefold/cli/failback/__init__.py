"""The verb `threefold failback`."""
