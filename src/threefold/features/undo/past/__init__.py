"""Runs the past copy, a temporary read-only PostgreSQL at an earlier position of the log, and reads from it.

Start with provider.py, which gives a question a copy at the right position. past_copy.py restores and runs that server
in a folder of its own (past_folders.py), with only the files that the question needs. It gives the
server the log exactly up to the position.

Each question has its reader. transaction_images.py reads the rows of a transaction for an undo, and those of chosen
records for a restore. search.py finds rows by their words. row_history.py follows one row through the log.
"""
