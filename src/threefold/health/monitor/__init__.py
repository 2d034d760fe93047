"""Observes a running system continuously, for its metrics and its alerts.

The DRaaS server publishes its state through protect/reports/leader_feed.py. system_monitor.py adds its own
observations, and has health/rules/judgement.py judge them, as `threefold status` does. faults.py says which results
need an alert. leader_watch.py repeats the measurements that only the leader makes, and loss_watch.py reports
commits that a new primary lacks.
"""
