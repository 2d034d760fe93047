"""Which site is active, and what the sites report. Each protecting process reads this, also without fail-over.

switch_journal.py is the journal of the switches, whose steps (switch_steps.py) two of three stores decide
(step_consensus.py). stale_switch.py abandons a switch whose agent has died, and files_site_rule.py says whose files are
the current ones. agent_beacon.py and monitor_report.py are what the sites' agents and monitors report, and
postgres_probe.py asks a site's PostgreSQL without a login. The switches themselves are in features/failover.
"""
