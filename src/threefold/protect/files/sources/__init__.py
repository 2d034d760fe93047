"""Reads the files of a set from where the application keeps them.

file_source.py is the interface, which folder_source.py and bucket_source.py implement. path_changes.py has the paths
that are yet to be read, and those whose state the stores lack. The other modules read one property of a local file
system each, such as its mounts or holes. plain_files.py reads the status of many files, in the processes of workers.py.
"""
