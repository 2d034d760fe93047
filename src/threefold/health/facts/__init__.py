"""The facts about a system that cost requests, for `threefold status`, the monitor, the checks and the console."""
