"""The files agent: stores each changed file, and then confirms the commits that followed it.

Read in this order:

1. files_agent.py runs the process. It is a second synchronous standby, connected by primary_link.py.
2. keeper.py stores one set, and decides which WAL position may be confirmed.
3. change_intake.py compares the noticed paths with the stored ones (stored.py), and keeps the changes that commits do
   not wait for. bulk_upload.py stores large or many files within `max_wait`. absent_files.py decides what counts as
   deleted, which excludes the files that a restore has yet to bring.
4. batch.py reads the changed files, and dates their versions.
5. recorder.py appends them as an entry with storage/files/journal_writer.py. On a new line it begins a branch, which
   inherits nothing from a clone.

Beside that, reporter.py describes the set's state, and healer.py sends lost content again. row_lookup.py regularly
looks up the files of the database's rows in the stores. keeper.py also requests a scan when unchanged files need new
versions.
"""
