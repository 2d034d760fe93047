"""Checks that this machine can run the recovered server, before the recovery fetches data.

`first_checks.py` runs before the stores are read, and checks the folder, the user and the port. `clusters.py` names the
cluster of Debian's packages that may be in the way.

What the old server needs was measured by `postgres/collations.py` and `protect/snapshot/database_needs.py`.
`machine_check.py` compares that with this machine, and applies the result to a recovery. For the software, `needs.py`
lists what the server needs and the commands that install it, `offer.py` finds what is installed, and `lacks.py` names
what is missing. For the sort order, `sort_changes.py` decides which collations have changed. `indexes.py` then
rebuilds their indexes. `sort_history.py` adds the machines that have run the database since its snapshot.
"""
