"""The catch-up: fences the old primary, and gives a replica every confirmed commit before its promotion.

Patroni runs `threefold catch-up` on a replica before it promotes that replica. Begin with catch_up.py, which has the
steps. log_source.py decides whether the log can complete the replica, and from which position. local_replica.py reads
the replica's state, writes the missing WAL into its pg_wal, and wakes its replay.

log_source.py also defines what the catch-up needs from the log. On a host with the keys, store_source.py gets that from
the stores. On any other host, server_source.py asks a DRaaS server, which answers with listener.py.

The fence itself is in protect/leader/catch_up_fence.py, which names the replica as the log's heir
(storage/quorum/heirs.py). After the promotion, the DRaaS server finds the new primary with postgres/hosts.py, and
protect/leader/heir_admission.py decides whether an epoch may begin for it.
"""
