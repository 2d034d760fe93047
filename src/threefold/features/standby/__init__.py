"""The warm standby: a PostgreSQL that is restored from the stores and keeps replaying, ready to take over.

The package `failover` decides about it: `failover/site_agent.py` and `failover/site_role.py` choose the role of a site,
and `failover/switching/standby_manager.py` calls the code here. Read this package in the following order:

1. `warm_standby.py` prepares the data folder, also that of a former primary, and connects the other parts.
   `standby_rules.py` has the rules for the folder, the standby's settings and its WAL. `standby_restore.py` restores a
   snapshot as a standby, and `standby_folder.py` reads and changes the small files of its folder.
2. `standby_runner.py` runs PostgreSQL. It builds its connection strings with `upstream.py`, asks for the position with
   `position.py`, and notices a stopped replay with `replay_watch.py`.
3. `log_feeder.py` copies the log from the stores when streaming does not deliver it. It compares and writes the segment
   files.
4. `standby_promotion.py` replays the log to its end, and makes the standby the primary.
5. `standby_tablespaces.py` keeps the tablespaces in the standby's own folders.

`settings_follower.py` adopts the primary's newer settings, and `differences.py` lists what still differs.
`machine_fit.py` compares the two machines, and rebuilds indexes at the promotion if they sort differently. It also
repairs the sequences that the replay has left wrong.

`files_copy.py` keeps the standby's copy of the application's files, in the place that `files_place.py` describes, and
removes surplus files with `files/restoring/sweep.py`. In a switch, `failover/switching/site_files.py` completes these
copies.

`patroni_replica.py` is apart from all this: it creates a replica from the stores for Patroni, which then runs it.
"""
