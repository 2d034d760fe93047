"""The replication protocol: slots, the WAL stream and base backups."""
