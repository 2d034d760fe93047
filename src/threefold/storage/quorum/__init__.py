"""The quorum log: PostgreSQL's WAL on two of three stores, with epochs and seals (docs/explanation/quorum-log.md).

A writer claims an *epoch*, and puts each piece of WAL as an *entry* into the next numbered *slot* of that epoch. An
entry is *settled* when it and all entries before it are on two stores, and only settled WAL is confirmed to PostgreSQL.
The next writer ends the epoch by putting a *seal* into the first free slot. A store creates each key only once, and
that decides every race.

**Begin with the vocabulary.** object_keys.py lists what a store holds, objects.py defines the bytes, and history.py
what slot 0 of an epoch says about the earlier epochs. The protocol code performs no I/O: it hands out the requests of
requests.py, and driver.py performs them. slot_view.py turns the answers of the stores into the state of one slot.

**A commit.** protect/leader/stream.py receives the WAL. appender.py cuts it into entries (writer_limits.py), and
log_writer.py creates them with storage/stores/frame_stream.py or storage/stores/remote.py. When they are on two stores,
protect/leader/stream.py reports the new position to PostgreSQL. Later, builder.py joins the settled entries into
segments of 16 MiB, bundles.py copies small entries into bundles, and trim.py deletes the entries that are in segments.

**When each store gets its copy.** No invariant depends on this. dispatcher.py keeps a queue for each store
(send_queue.py), and line_budget.py limits the bytes in flight. The third store can get batches, or rest
(third_copy.py). If it charges for writes, it gets short bundles (short_bundles.py), which bundled_slots.py reads.

**A new leader.** leader_change.py has the order of the steps. store_status.py finds the stores that vote, claim.py
claims an epoch, takeover.py ends the lower epochs, and start.py writes slot 0. If the primary cannot continue the log,
a new part begins (log_parts.py). After a catch-up for Patroni, heirs.py says for which primary an epoch may begin.

**A store in an older state.** receipts.py remembers what each store has last confirmed. After a new connection,
receipt_gate.py holds back the store's answers until it has shown that object.

**A recovery.** recovery_reader.py returns the extent of the log and its WAL. It finds the end of the log with
read_procedure.py, which shares log_walk.py with the take-over: segments.py finds the newest segment, and
walked_entries.py collects the entries after it, some of them from entry_cache.py. history_files.py decrypts
PostgreSQL's history files. single_copies.py and single_reader.py add the WAL that only one store could get.

**Replacing a store.** membership.py has the rules, and announcements.py informs the processes that do not read the log.
validation.py, deferred_entries.py and obsolete_keys.py decide what is copied to the new store.

**Other records on the same stores.** documents.py and document_procedures.py store drill reports, the plan and
incidents. intake.py keeps requests while the database is unavailable. degraded.py and declarations.py record that
confirmed changes may be missing from the log, and upgrade_notice.py that PostgreSQL is being upgraded.
"""
