"""Observes the sites and the stores, and diagnoses whether the active site has failed.

The diagnosis only decides when to switch, and no safety depends on it. Start with monitor.py, which connects the two
halves of the package.

The first half observes. postgres_monitor.py probes each host of a site with protect/sites/postgres_probe.py (without a
login) and monitoring_session.py (with one). store_monitor.py probes the stores, and reads the beacons of the leader and
of other monitors. last_reply.py turns an old reply into silence. The result is a report
(protect/sites/monitor_report.py). sentinel.py is a monitor that only publishes its report.

The second half concludes. site_detector.py combines the reports of all monitors into an observation
(site_observation.py), and measures silence with phi_accrual.py. diagnosis_rules.py turns that into a diagnosis
(diagnosis.py).
"""
