"""How long a recovery takes, and when a snapshot has to shorten it. All modules are pure.

estimate.py computes the time from sizes and rates, derives rates from a drill, and formats both. current_estimate.py
applies the estimate to a system as it is now. It also decides on additional snapshots, which
host/serving/extra_snapshots.py takes in the DRaaS server.
"""
