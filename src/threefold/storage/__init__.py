"""The three object stores, and what is kept in them: the log and the snapshots. Nothing here connects to PostgreSQL."""
