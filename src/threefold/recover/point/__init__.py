"""Finds the recovery point for a target in the stores, and says what that point cannot prove. It writes nothing.

Begin with `point_search.py`, which opens the log, chooses the snapshot and calls the others. `target_in_log.py` finds
the position of a named restore point. `target_in_log.py` checks that the log reaches a target time, and
`after_upgrade.py` that the newest state is not from before an upgrade of PostgreSQL. After a recovery has failed on
damaged data, `point_search.py` finds the point that still works. `point_doubts.py` words the notes about commits and
files that may be missing. `protected_server.py` has the types through which a recovery asks about the original server.
`origin_reading.py` reads what the recovered server records about the stores. `stored_histories.py` finds the
histories between which a person has to choose, `history_question.py` words that question, and `stored_histories.py`
reads the answer of an interrupted recovery.
"""
