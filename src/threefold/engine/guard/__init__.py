"""The guard, which limits how long commits wait ([system] max_wait, docs/explanation/guard.md).

`watch.py` is its loop. `policy.py` decides when it stands in, and `standing.py` whether it may. `primary.py` connects
to PostgreSQL, and `folder.py` keeps what a restart needs. These modules import neither the stores nor the settings, so
that the process stays small. Only its recorder, a child process, uses `records.py`, which writes to the stores.
"""
