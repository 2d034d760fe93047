"""The client side of PostgreSQL's replication protocol: slots, the WAL stream and base backups.

Begin with connection.py, whose `ReplicationLink` offers all commands. wire.py sends them with libpq and converts their
results. stream_messages.py encodes and decodes the messages within a stream. On the path of a commit, socket_watch.py
calls the receiver of the WAL without a task.

base_backup.py takes a base backup, and reads the server's warnings about damaged pages. For an
incremental backup, incremental_files.py parses the files, and wal_summaries.py finds the tables that were truncated.

Two modules solve problems of a stream over other connections. slots.py detects an invalidated slot, and ends the
connection of an earlier DRaaS server. primary_shutdown.py ends a stream that keeps the primary from shutting down.
"""
