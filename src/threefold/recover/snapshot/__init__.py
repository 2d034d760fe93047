"""Writes the files of a snapshot into the recovery's folders.

Begin with `preparation.py`, which has the steps that every caller takes. `snapshot_restore.py` decides which chunks are
needed. `chunk_comparison.py` finds those that existing files have already. `file_writer.py` fetches and writes the
others, and then writes the changed blocks over them. `snapshot_part.py` serves a restore of only some databases or
tables.
"""
