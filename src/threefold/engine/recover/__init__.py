"""Restores a working PostgreSQL from the snapshots and the log in the stores (docs/reference/format-vault.md).

`run.py` and `placement.py` carry out a request (`request.py`). They call these steps, and each step is a package:

1. `point` finds the snapshot and the part of the log for the target, and describes them with the types of `plan`.
2. `machine` checks that this machine can run the server.
3. `snapshot` and `wal` write the snapshot and the log into a `folder`. For `--reuse`, `reuse` does that instead.
4. `settings` writes the server's configuration, with `conf_files`.
5. `replay` starts PostgreSQL, and opens it when the log is replayed. A long log is fetched during its replay.
6. `files` restores the application's files for the same moment.

`verification` checks stored data and recovered databases.
"""
