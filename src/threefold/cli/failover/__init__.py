"""The verb `threefold failover`."""
