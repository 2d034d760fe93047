"""Finds out what lost objects mean for a recovery, and records that in the stores (protect/reports/lost_data.py).

`loss_review.py` runs after a scrub, a verification and a snapshot, with the facts from `daily_check.py`. It assesses
the database itself, and the files with protect/files/restoring/lost_content.py. `integrity_findings.py` turns the
record into findings. `daily_check.py` also looks for damage before each prune.
"""
