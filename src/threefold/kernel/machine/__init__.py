"""What this machine offers to a process, and how the process stays within that.

cores.py and memory.py measure it, within the limits that cgroups.py finds. snapshot_memory.py divides the memory of a
snapshot, and malloc.py returns freed memory. machine_id.py identifies the machine.
"""
