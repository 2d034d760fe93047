"""The models for Spin: tests/system/model/README.md has an overview.

`quorum_log.pml` is the model of the log, and `instruments.pml` reduces and describes its search. `successions.pml` is
the model of the successions. `cases.py` lists the bounds and the broken variants, and `search.py` runs Spin.
"""
