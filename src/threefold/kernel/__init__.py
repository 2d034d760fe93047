"""What every group may use: errors, the clock, keys, LSNs, the log of a process, and text."""
