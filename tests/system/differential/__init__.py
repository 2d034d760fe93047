"""The differential test of recovery: tests/README.md#differential-test-of-recovery has an overview.

`generator` turns a seed into a `history`. `administrator` performs its steps on a `site` and records the `state` at
each mark. `trials` recovers after the disaster and compares, with the ways of `starts`. `run` connects them.

A history has about 45 steps: rows, large objects, DDL, roles and prepared transactions; created, moved and dropped
databases and tablespaces; changed settings, limits and access rules; restarts, crashes and restore points; snapshots
and prune. The seed also chooses the WAL segment size, a warm or cold standby, and whether settings files are in the
data folder, outside it or behind links. The test records the state before each drop and move, at snapshots and restore
points, while idle, and during open transactions.

Recoveries are up to eight runs of `recover`, one on another machine, one `eject` with its README's commands, and a
fail-over. The other machine has only the passphrase and two stores, and as root it sorts text differently. Half of the
others find the old server's folders. Targets are times, LSNs, restore points (also repeated names), the end, and what
`list` offers. The server is started by `--start`, by `pg_ctl` or `postgres` without a `chown`, or in three ways that
imitate Patroni 4.1 with its own `postgresql.conf` and limits: as a standby that is promoted immediately, as a custom
bootstrap without signal files and recovery settings, and with `keep_existing_recovery_conf` and `hot_standby = off`.

A third of the recoveries are killed at random. The folder must then refuse to start, unless it is complete and right,
and the same command must finish it.

The checks:

- `pg_dumpall`, settings, access rules and prepared transactions equal the record, and the latter commit. Every old
  transaction id is committed first, to expose rows from after the target.
- `pg_amcheck --all --heapallindexed` finds nothing.
- Files belong to PostgreSQL's user, links exist only for `pg_wal` and existing tablespaces and stay inside the targets,
  and no other file has changed, except stores, logs and sockets.

Differences are allowed in paths, the port, replay settings, `synchronous_standby_names`, `archive_command`, settings of
Patroni or `eject`, limits and `wal_keep_size` that the output names, and sequences that are ahead.

Run the test as `postgres` too, because root's ownership of a folder can hide other faults. A seed fixes the steps but
not the timing. A failure prints the command that repeats it; `--keep` keeps its files. `micromamba` installs missing
versions of PostgreSQL into `~/.cache/threefold-tests` (for root, `/var/cache/threefold-tests`); without it they are
skipped.
"""
