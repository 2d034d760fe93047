"""Sets Threefold up on a machine and keeps it running: `init`, `up`, the units of `systemd`, and their tasks.

process_table.py says which processes a system has, for `up` and for systemd alike. `postgres_setup` changes the
settings of an existing PostgreSQL, and `recovering` has the steps of a recovery on this machine.
"""
