"""The guard, which limits how long commits wait ([system] max_wait, docs/explanation/guard.md).

When a commit has waited too long for the DRaaS server or a files agent, the guard *stands in*: it connects under that
standby's name, and confirms WAL without storing it. The time for which it does so is a *period*.

Read `watch.py` first, which is the loop. `policy.py` decides when the guard stands in, and `knowledge.py` whether it
may. `guard_session.py` connects to PostgreSQL, `folder.py` keeps what a restart needs, `process_lock.py` allows one
guard for a system, and `plan.py` carries the settings. `slot_relief.py` keeps the WAL of a period from filling the
primary's disk. `cli/guard/resident.py` puts them together.

These modules import neither the stores nor the settings, so that the process stays small. The stores are reached by its
*recorder*, a child process (`host/serving/guard_recorder.py`). The recorder and the DRaaS server use `records.py`,
which declares the limit and the periods in the stores.
"""
