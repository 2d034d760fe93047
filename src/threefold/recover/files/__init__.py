"""Restores the application's files for the moment of the recovered database.

`files_moment.py` describes that moment when the database is recovered. `files_request.py` has the request for the files
and the outcome of each set, and `set_restore.py` restores each set to the path that `set_restore.py` chooses. With
``--files-later``, `set_restore.py` restores the large sets after the application has started.
"""
