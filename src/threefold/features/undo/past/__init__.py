"""Runs the past copy, a temporary read-only PostgreSQL at an earlier position of the log, and reads from it.

Start with provider.py, which gives a question a copy at the right position. past_copy.py restores and runs that server
in a folder of its own (past_folders.py), with only the files that the question needs (partial_copy.py). past_copy.py
gives it the log exactly up to the position, and past_copy.py tells when it has replayed all of it. past_copy.py keeps
it from using indexes that are wrong on this machine.

Each question has its reader. transaction_images.py reads the rows of a transaction for an undo, and
transaction_images.py those of chosen records for a restore. search.py finds rows by their words, with search.py.
row_history.py follows one row through the log, with row_history.py and row_history.py.
"""
