"""Reads the files of a set from where the application keeps them.

source.py is the interface, which folder.py and bucket.py implement. changes.py has the paths that are yet to be read,
and changes.py those whose state the stores lack. The other modules read one property of a local file system each,
such as its mounts, links or holes. plain_files.py reads the status of many files, in the processes of workers.py.
"""
