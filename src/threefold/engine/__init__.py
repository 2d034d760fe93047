"""Protects a database and brings it back: from the DRaaS server to a fail-over.

Start with `protect`, the DRaaS server, which confirms a commit when its WAL is on two stores. `guard` limits how long
commits wait for that confirmation. `health` judges whether the database is protected now, and `check` whether its
server is configured for protection. `snapshot` takes base backups, and `files` stores and restores the application's
files.

`recover` builds a server from a snapshot and the log. `standby` keeps such a server running at another site, and
`failover` switches to that site. `catch_up` gives a replica the missing WAL before Patroni promotes it. `undo` takes
back a transaction, `source` protects a managed PostgreSQL through a copy, and `eject` exports the data for use without
Threefold.
"""
