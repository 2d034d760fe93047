"""Gives the recovered server the old server's settings and access rules, adapted to this machine and to its role.

A setting that changes on the primary is noticed by `protect/leader/primary_watch.py`, and stored by
`protect/leader/settings_recorder.py`. Here, `recorded_settings.py` finds the record for the recovery's target.
`configure.py` writes its settings into the restored files, and `access_files.py` its pg_hba.conf and pg_ident.conf.

`server_files.py` leads through the writing, inspects this machine, and lays the recovery's own values over the result.
`local_settings.py` decides which settings this machine cannot support, and `tls_files.py` replaces TLS files.

`original_server.py` decides whether the recovered server is the successor of the original or an isolated copy.
`outbound_connections.py` applies that decision, and keeps a copy from connecting to other servers.
"""
