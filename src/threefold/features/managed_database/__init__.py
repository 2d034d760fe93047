"""Keeps a copy of a managed PostgreSQL by logical replication (docs/howto/managed-postgresql.md).

The *source* is the managed database. The *copy* is a database on a server that Threefold protects, and its
subscription's *worker* applies the source's changes. A table is *pending* while its rows may differ from the source's.
The source is told only positions whose changes are on two stores; subscription.py says how, and names the exception.

Read in this order:

1. source_follower.py is `threefold source init` and `run`. It builds the copy (copy_databases.py), and runs the loops.
2. stream_keeper.py keeps the worker running (subscription.py). Before each start, source_continuity.py checks that the
   source continues where the copy has stopped. rows/bridge.py applies the transactions at which the worker fails.
3. copy_maintenance.py follows the source's schema with schema/sync.py, keeps the publication complete (publication.py),
   and has rows/table_check.py compare and load the pending tables.
4. relay.py passes the changes to the worker, and its confirmations back to the source.
5. copy_facts.py measures the copy, assessment.py judges it, and source_follower.py repeats both for the metrics.

All of them use the sessions of source_session.py, the names of config.py, the tables as table_catalog.py reads them,
and the records that copy_state.py keeps in the copy. The other commands are in source_preflight.py (`check`),
copy_promotion.py with sequence_values.py (`promote`), and operations.py (`compare`, `remove`).
"""
