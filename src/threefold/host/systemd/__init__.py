"""Runs Threefold under systemd: the units, their installation, readiness, the watchdog and the back-off.

system_services.py decides which services a system needs, and units.py writes their units. When `threefold up` hands
over (cli/up/foreground.py, cli/service/install_services.py), take_over.py takes its servers one at a time.

A recovered PostgreSQL gets a unit too (cli/recover/boot.py). database_starters.py finds what else would start a server
there, database_service.py hands the running server over, and database_unit.py writes the unit. On Debian,
database_cluster.py makes the server a cluster instead.
"""
