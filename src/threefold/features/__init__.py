"""The optional parts of Threefold, each in a folder of its own. A system is protected and recovered without them.

A feature with checks, metrics or lines of the status has them in one file, such as drill/drill_health.py.
registered.py lists these.
"""
