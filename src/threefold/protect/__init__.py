"""Puts what an application saves on two of three stores: its commits, its files, and snapshots of its database.

A commit waits for the `leader`, which stores the WAL, and for the agent in `files`. The `guard` limits that wait, and
`production` says which server may be protected. `snapshot` takes the base backups.

The other packages have what these share with their observers: `primary` says what commits wait for, `applications`
knows the usual applications, `reports` has the beacons, `sites` says which site is active, and `registry` lists the
running processes. components.py opens all that a process needs.
"""
