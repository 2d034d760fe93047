"""Describes a recovery: its target, the log that it reads, and the snapshot that it starts from.

`targets.py` has the kinds of targets. `recovery_log.py` defines how a recovery reads the log, and opens it;
`recovery_log.py` finds what is left of a damaged one. `log_histories.py` chooses the part of the log for a target, and
`replay_plan.py` the snapshot and the range of WAL within that part. `log_histories.py` says when a person has to choose
between parts.
"""
