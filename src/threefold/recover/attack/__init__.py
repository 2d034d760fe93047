"""Finds the traces of an attack in the stores, proposes a time before it, and restores what it has hidden.

`attack_evidence.py` reads what the stores have kept, and `attack_traces.py` judges it: until when the stores can be
trusted. `proposal.py` says which state of the database is good, from `log_evidence.py` and the damage to files
(recover/damage). `unhide` makes hidden objects visible again.
"""
