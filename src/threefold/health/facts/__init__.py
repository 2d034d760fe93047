"""The facts about a system that cost requests, for `threefold status`, the console, the monitor and the checks.

fact_table.py says how each fact is read, when its answer is unknown, and how long an answer holds. An optional feature
adds its own (health/health_feature.py). fact_cache.py keeps the answers.
"""
