"""Describes a recovery: its target, the log that it reads, and the snapshot that it starts from.

`targets.py` has the kinds of targets. `recovery_log.py` defines how a recovery reads the log, and opens it, or what is
left of a damaged one. `log_histories.py` chooses the part of the log for a target, and says when a person has to
choose. `replay_plan.py` chooses the snapshot and the range of WAL within that part. `stored_base.py` says whether the
protection can continue from that snapshot.
"""
