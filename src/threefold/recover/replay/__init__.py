"""Completes the restored folder, and lets PostgreSQL replay the log until the server can be opened.

`completion.py` comes first: it ends the WAL at the target, and adapts the control file. `open_server.py` then leads
through the rest. It starts PostgreSQL and waits for the promotion with `start_server.py`.

If work remains before a client may connect, `private_replay.py` keeps clients away. That work is in
`recover/machine/indexes.py`, for a machine that sorts differently, and in `selected_databases.py`, for ``--only``. A
long replay gets its settings from `private_replay.py` too, and `overlap.py` lets it run while its log is being fetched.
"""
