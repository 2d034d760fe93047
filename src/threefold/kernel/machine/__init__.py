"""What this machine offers to a process, and how the process stays within that.

resources.py and resources.py measure it, within the limits that resources.py finds. snapshot_memory.py divides the
memory of a snapshot, and malloc.py returns freed memory. machine_id.py identifies the machine.
"""
