"""Checks that this machine can run the recovered server, before the recovery fetches data.

`first_checks.py` runs before the stores are read, and checks the folder and the user. `first_checks.py` checks the
port, and `clusters.py` names the cluster of Debian's packages that may be in the way.

What the old server needs was measured by `postgres/collations.py` and `protect/snapshot/database_needs.py`.
`machine_check.py` compares that with this machine, and `machine_check.py` applies the result to a recovery. For the
software, `needs.py` lists what the server needs, `offer.py` finds what is installed, `lacks.py` names what is missing,
and `needs.py` builds the commands that install it. For the sort order, `machine_check.py` measures this machine, and
`sort_changes.py` decides which collations have changed. `replay/indexes.py` then rebuilds their indexes.
`sort_history.py` adds the machines that have run the database since its snapshot.
"""
