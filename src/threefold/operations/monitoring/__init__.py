"""Metrics, health checks, and messages about faults.

The DRaaS server publishes its state through engine/health/leader_feed.py. system_monitor.py adds its own observations,
and has engine/health/judgement.py judge them, as `threefold status` does. notifier.py sends a message when a fault
begins or ends. loss_watch.py reports commits that a new primary lacks (engine/health/loss.py).
"""
