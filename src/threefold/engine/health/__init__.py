"""Whether the database is protected now: the leader's beacon, the active site, and what commits wait for."""
