"""Brings a set back from the stores.

storage/files/catalogue.py reads the journal, and storage/files/choice.py chooses the version of each path.
files_restore.py takes the steps from there: fetcher.py gives each version its path in the target and fetches the
chunks, writer.py compares the target and writes to it, and target_disk.py keeps each write inside the target.
small_files.py gives the small files of a large set to child processes.

files_doubts.py says how the result may differ from the application's files. hold.py keeps the agent from storing a
folder that still lacks the recovered files. In a switch, sweep.py removes the surplus files from a standby's copy
(standby/files_copy.py). browse.py serves the lists of stored files.
"""
