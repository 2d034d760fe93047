"""Raises an alert when a transaction changes many rows: `threefold records watch`.

Start with log_watcher.py, which checks the log, writes a beacon and delivers the alerts. log_follower.py finds the end
of the log with few requests, and while the leader is idle asks the primary instead. change_detector.py counts the rows
of each new transaction, and decides whether that is a mass change. undo/watcher_beacon.py keeps the watcher's position
and its alerts in the stores.
"""
