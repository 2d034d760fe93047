"""`threefold protect`, the DRaaS server: becomes the leader, and confirms commits when their WAL is on two stores.

docs/explanation/quorum-log.md describes the protocol, and docs/reference/glossary.md its terms. A *line* is a timeline
together with its part of the log (storage/quorum/log_parts.py). Each route below names the modules in the order of the
calls.

**Becoming the leader.** `draas_server.py` reads which site is active, and `leader_loop.py` leads for that site's
primary, one epoch after another. `primary_connector.py` connects to the primary, and `log_init.py` opens or creates the
log. `log_comparison.py` compares the two by the rules of `continuity.py`. `election_poll.py` waits until `election.py`
allows a take-over. `candidacy.py` then claims an epoch, and has the safety argument. `epoch_leader.py` runs and ends
the epoch, `epoch.py` connects its components, `wal_receiver.py` keeps the stream alive, and `voters.py` looks after the
stores. All of them get their settings and services from `leader_context.py`.

**A recovered, replaced or cloned primary.** `production_gate.py` judges it by the rules of `protect/production`, and
stores its succession. `fork_notice.py` notes a copy that may be the real production, and `production_choice.py` passes
a person's choice on.

**A commit.** `stream.py` receives the WAL, and `group_commit.py` says how long a commit waits for others. It also holds
back the WAL for which no commit waits. `storage/quorum/appender.py` decides which objects to create, and
`storage/quorum/log_writer.py` creates them with `storage/stores/frame_stream.py` or `storage/stores/remote.py`. When
they are on two stores, `stream.py` reports the new position to PostgreSQL. If a spool is configured, `spool_manager.py`
keeps the WAL on the local disk while fewer than two stores answer.

**A promotion by Patroni.** `postgres/hosts.py` finds the primary. `features/patroni/catch_up.py` calls
`catch_up_fence.py`, which checks the replica with `replica_rules.py` and ends the log for the old primary.
`heir_admission.py` then keeps every DRaaS server from leading for that primary, by the rules of
`storage/quorum/heirs.py`, and writes the beacon meanwhile.

**A store that was away, or is replaced.** `voters.py` fills the store with `fill.py`, except for the copies that are
still on their way. `fill.py` also has the rules for the application's files. `store_replacement.py` has the steps of a
replacement.

**A new part of the log.** `part_snapshot.py` logs what stays recoverable, and takes the part's first snapshot with
`snapshot_process.py`.

**A switch to another site.** `draas_server.py` decides how often the active site is read, and `read_ahead.py` reads the
log before the take-over needs it. `agent_process.py` keeps the agent of the recovery site running, as one of the tasks
of `background_tasks.py`.

**The status, and an idle system.** `beacon_writer.py` publishes the leader's status, and says why the log is behind.
`idleness.py` decides when the beacon is written rarely, and which store gets it rarely. `protect/reports/wake_up.py`
ends the idleness for another process. The failure detector's side of an idle system is in
`features/failover/detection/monitor.py`.

**A changed setting.** `primary_watch.py` queries the primary every second, and `settings_recorder.py` stores the
settings after a reload. A recovery uses them in `recover/server_settings/recorded_settings.py`.
"""
