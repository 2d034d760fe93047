"""The warm standby: a PostgreSQL that is restored from the stores and keeps replaying. failover/ decides about it."""
