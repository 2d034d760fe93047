"""What this machine offers to a process, and how the process stays within that.

resources.py measures the memory and the cores, within the limits of a control group. snapshot_memory.py divides the
memory of a snapshot, and malloc.py returns freed memory. machine_id.py identifies the machine.
"""
