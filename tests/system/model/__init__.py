"""The model of the quorum log for Spin: docs/explanation/model.md has an overview.

`quorum_log.pml` is the model, and `instruments.pml` reduces and describes its search. `cases.py` lists the bounds and
the broken variants, and `search.py` runs Spin.
"""
