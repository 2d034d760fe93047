"""Starts, restarts and stops the servers of one folder, for `threefold up` and the demo.

The servers run the regular commands, each as a separate process, so that each can be killed on its own.

Begin with flow.py, which has the order of the steps. stack.py starts the processes that the settings ask for, and
servers.py keeps and stops them. restarts.py starts one again after it has ended, with the pauses of
kernel/process/restart_policy.py, and restarts.py kills one that is frozen. job_schedule.py runs the regular jobs.
If `up` itself is killed, up_watcher.py stops its servers.
"""
