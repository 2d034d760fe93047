"""Runs Threefold under systemd: the units, their installation, readiness, the watchdog and the back-off.

system_services.py derives a system's services from host/process_table.py, units.py writes their units, and install.py
installs them. When `threefold up` hands over, take_over.py takes its servers one at a time.

A recovered PostgreSQL gets a unit too (host/recovering/start_at_boot.py). database_starters.py finds what else would
start a server there, database_service.py hands the running server over, and database_unit.py writes the unit. On
Debian, database_cluster.py makes the server a cluster instead.
"""
