"""Finds out what lost objects mean for a recovery, and records that in the stores (protect/reports/lost_data.py).

`loss_review.py` runs after a scrub, a verification and a snapshot. It uses `loss_review.py`, and
protect/files/restoring/lost_content.py for the files. `integrity_findings.py` turns the record into findings.
`daily_check.py` looks for damage before each prune.
"""
