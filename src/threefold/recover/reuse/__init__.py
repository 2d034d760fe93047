"""`recover --reuse`: recovers into the folders of a stopped server, and fetches only what differs.

`old_folder.py` identifies the existing database, refuses one that is in use, and checks that the stores have its
commits. `replacement.py` then reads all that the recovery needs, and only after that replaces the database;
`aside_files.py` finds the files that it has to set aside first, also in the folders of the application's files.

`outdated.py` decides whether the log has gone on since an interrupted recovery completed its database.
"""
