"""Upgrades of Threefold and of the protected PostgreSQL (DECISIONS.md#upgrades).

observe.py collects the situation, upgrade_rules.py decides whether a step may be taken, and steps.py lists what is left
to do.
"""
