"""Counts the commits of a part of the log that the next primary lacks.

protect/reports/lost_commits.py defines such a loss, and health/monitor/loss_watch.py asks for its count. Start with
count.py, which reads the WAL from the stores or from a replaced primary. It uses tally.py to find where the next part
of the log leaves this one, and to count the transactions after that position.
"""
