"""`threefold console`."""
