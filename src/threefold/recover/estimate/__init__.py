"""How long a recovery takes, and when a snapshot has to shorten it. All modules are pure.

estimate.py computes the time from sizes and rates, and derives rates from a drill. current_estimate.py applies it to a
system as it is now, and estimate.py formats it. replay_limit.py decides on additional snapshots, which
host/serving/log_bound.py takes in the DRaaS server.
"""
