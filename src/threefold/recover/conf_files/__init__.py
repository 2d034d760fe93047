"""Reads and edits PostgreSQL's configuration files, for every step of a recovery that changes them.

`recover/postgresql_conf.py` parses the files with their includes. `recover/conf_overrides.py` changes their text: it
appends the values of a recovery or a standby, and comments lines out. `recover/postgresql_conf.py` says which file
takes such values if Patroni or CloudNativePG manages the server.
"""
