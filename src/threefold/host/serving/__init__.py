"""The tasks of a process that runs for months: serving many systems, monitoring, and upkeep beside the DRaaS server.

No commit waits for these tasks.
"""
