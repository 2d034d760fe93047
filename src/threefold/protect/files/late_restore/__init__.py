"""Restores a set while the application already uses its folder, for `threefold recover --files-later`.

outline.py reads enough to create the folder, and record.py records what has arrived. bringing.py fetches the files, the
newest first, and placing.py moves them to their paths.
"""
