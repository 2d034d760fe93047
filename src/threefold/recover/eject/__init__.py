"""`threefold eject`: exports one store as plain base backups and WAL files, which need no Threefold.

Begin with store_export.py, which shows the layout of the export, and writes the base backups and the WAL with the code
of a recovery, and the stored documents. exported_sets.py adds the application's files. export_instructions.py writes
the instructions for a recovery with stock PostgreSQL, and their script, which replays the WAL and rebuilds indexes if
the machine sorts text differently.
"""
