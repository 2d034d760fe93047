"""Finds the recovery point for a target in the stores, and says what that point cannot prove. It writes nothing.

Begin with `point_search.py`, which opens the log, chooses the snapshot and calls the others. After a recovery has
failed on damaged data, it finds the point that still works. `target_in_log.py` finds the position of a named restore
point, and checks that the log reaches a target time. `after_upgrade.py` checks that the newest state is not from before
an upgrade of PostgreSQL. `point_doubts.py` words the notes about commits and files that may be missing.
`protected_server.py` has the types through which a recovery asks about the original server. `origin_reading.py` reads
what the recovered server records about the stores. `stored_histories.py` finds the histories between which a person has
to choose, and the answer of an interrupted recovery. `history_question.py` words that question, and `verdict.py` the
result.
"""
