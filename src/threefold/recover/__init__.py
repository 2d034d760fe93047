"""Restores a working PostgreSQL from the snapshots and the log in the stores (docs/reference/formats.md#snapshots).

Begin with `request.py`, which says what a caller asks for and gets back. `recovery.py` carries out a request from start
to end. It leaves the choices and the checks to `planning.py`, and the writing of the folder to `placement.py`. These
three call the following steps, and each step is a package whose docstring describes its files:

1. `point` finds the snapshot and the part of the log for the target, and describes them with the types of `plan`.
2. `machine` checks that this machine can run the server.
3. `snapshot` and `wal` write the snapshot and the log into a `folder`. For `--reuse`, `reuse` does that instead.
4. `server_settings` writes the server's configuration, with `postgresql_conf.py` and `conf_overrides.py`.
5. `replay` starts PostgreSQL, and opens it when the log is replayed. A long log is fetched during its replay.
6. `files` restores the application's files for the same moment. After ransomware, `damage` finds their good versions.

`recording_progress.py` collects the notes and the durations for the result.

To follow a plain recovery, read on after `placement.py` with `point/point_search.py` and `plan/replay_plan.py`, which
choose what to restore. `snapshot/snapshot_restore.py` writes the snapshot, which it reads with
`storage/vault/chunk_store.py`. `wal/wal_files.py` writes the log, which it reads with
`storage/quorum/recovery_reader.py`. `replay/completion.py` ends the WAL at the target, and `replay/open_server.py` runs
the server.

The special cases add a few files each:

- For a long log, `wal/wal_feed.py` says how far PostgreSQL may replay during the fetch, `replay/overlap.py` makes it
  wait there, and `replay/private_replay.py` chooses its settings.
- For `--reuse`, `reuse/old_folder.py` checks the existing database, and `reuse/replacement.py` replaces it.
- On another machine, `machine/machine_check.py` compares the machine with the old server, `machine/sort_changes.py`
  decides which collations differ, and `machine/indexes.py` rebuilds their indexes.

The other packages and files serve the time before a recovery, or stand in for one:

- `before` finds the systems and the moments that the stores have, and asks whether production still runs.
- `attack` proposes the times before an attack, for the stores and for the data, and restores hidden objects.
- `estimate` says how long a recovery takes.
- `sheet` writes the printed instructions for a recovery on a machine that has nothing.
- `eject` exports a store as plain base backups and WAL files, which need no Threefold.
- `verify_stored.py` checks the stored data without restoring it.
"""
