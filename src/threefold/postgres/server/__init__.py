"""A PostgreSQL server on this machine: its process, its control file, and the settings that it accepts.

Begin with process.py, which creates, starts, promotes and stops a server. Before a start, stale_locks.py removes lock
files that a crash has left. pid_file.py parses postmaster.pid, and uses that to find the server that runs
on a data folder. control.py reads the control file, and data_folders.py the links to tablespaces.
wal_room.py measures the free room for WAL, and slot_limits.py says how much of it a slot may take.

Two modules run PostgreSQL without opening a server: single_user.py runs SQL on a stopped one, and accepted_settings.py
finds the settings with which it would not start. temporary_folder.py creates a folder that the server's user can reach.

unlogged_sequences.py and copied_sequences.py repair the sequences that PostgreSQL's replay leaves wrong.
"""
