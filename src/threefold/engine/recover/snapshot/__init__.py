"""Writes the files of a snapshot into the recovery's folders.

Begin with `restore.py`, which decides which chunks are needed. `comparison.py` finds those that existing files have
already. `file_writer.py` fetches and writes the others, and `patch_writer.py` then writes the changed blocks over them.
`snapshot_part.py` serves a restore of only some databases or tables.
"""
