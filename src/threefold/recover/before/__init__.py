"""What a person asks before a recovery: which systems and moments the stores have, and whether production runs.

`find_systems.py` finds the systems under a prefix. `recovery_points.py` says which moments can be recovered, and
`log_activity.py` when the database was busy. `first_questions.py` asks for the moments and for the protected server,
and `takeover_checks.py` refuses a recovery that would create a second primary. `rolled_back.py` and `lone_store.py`
cover a store that was set back, and a system with only one store left.
"""
