"""Restores the application's files for the moment of the recovered database.

`files_moment.py` describes that moment when the database is recovered. `files_request.py` has the request for the files
and the outcome of each set, and `set_restore.py` chooses the path of each set and restores it. With ``--files-later``,
it restores the large sets after the application has started. `files_losses.py` tells the verdict what they lack.
`erased_files.py` keeps erased files from coming back.
"""
