"""Reads and edits PostgreSQL's configuration files, for every step of a recovery that changes them.

`settings_files.py` parses the files with their includes. `overrides.py` changes their text: it appends the values of a
recovery or a standby, and comments lines out. `settings_files.py` says which file takes such values if Patroni or
CloudNativePG manages the server.
"""
