"""Starts, restarts and stops the servers of one folder, for `threefold up` and the demo.

The servers run the regular commands, each as a separate process, so that each can be killed on its own.

Begin with flow.py, which has the order of the steps. own_steps.py has those for the folder's own PostgreSQL, and
existing_steps.py those for an existing one. stack.py starts the processes that host/process_table.py asks for, and
servers.py keeps and stops them. restarts.py starts one again after it has ended or frozen, with the pauses of
kernel/process/restart_policy.py. first_snapshot.py decides whether `up` waits for a snapshot, and job_schedule.py runs
the regular jobs.

If `up` itself is killed, up_watcher.py stops its servers. `threefold down` uses shutdown.py, and leaving.py for
--release and --retire.
"""
