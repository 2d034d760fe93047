"""What the protecting processes report in the stores, and how they measure it. `health` judges these reports.

leader_beacon.py is the leader's status, with wait_history.py, line_report.py and store_writes.py for its fields.
wake_up.py gets a current one from an idle leader, and leader_feed.py keeps the newest for the monitor.
files_beacon.py is the status of a files agent. A server that does not work yet has no beacon: start_marks.py shows on
its machine that it starts, or with which error (start_failure.py) it has failed.
stored_findings.py keeps the facts of a finding in these records, and finds those of an earlier release's finding.

lost_commits.py describes commits that a new primary lacks, and stored_losses.py stores their count and acceptance.
lost_data.py records objects that all stores have lost. rollbacks.py and erased_stores.py find stores that were set back
or emptied, and survival.py says whether the copies would survive an attack.
"""
