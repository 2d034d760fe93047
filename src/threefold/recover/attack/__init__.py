"""Finds the traces of an attack in the stores, proposes a time before it, and restores what it has hidden.

`attack_evidence.py` reads what the stores have kept, and `attack_traces.py` judges it. `unhide` makes hidden objects
visible again.
"""
