"""Verifies the stored copies, and repairs those that are missing or damaged.

Read repair_plan.py for the rules, repair.py for the steps on one object, and scrub.py for the pass over all objects.
scrub_record.py stores the progress. scrub.py also finds the recovery point that is left after a loss.
spot_check.py finds, with few bytes, the objects that need a scrub now. inventory.py and score.py serve `threefold store
status`.
"""
