"""`threefold eject`: exports one store as plain base backups and WAL files, which need no Threefold.

Begin with store_export.py, which shows the layout of the export, and writes the base backups and the WAL with the code
of a recovery. exported_sets.py adds the application's files, and store_export.py the stored documents.
export_instructions.py writes the instructions for a recovery with stock PostgreSQL. They run the script from
export_instructions.py, which replays the WAL and rebuilds indexes if the machine sorts text differently.
"""
