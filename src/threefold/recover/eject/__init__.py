"""`threefold eject`: exports one store as plain base backups and WAL files, which need no Threefold.

Begin with run.py, which shows the layout of the export, and writes the base backups and the WAL with the code of a
recovery. file_sets.py adds the application's files, and run.py the stored documents. readme.py writes the
instructions for a recovery with stock PostgreSQL. They run the script from readme.py, which replays the WAL and
rebuilds indexes if the machine sorts text differently.
"""
