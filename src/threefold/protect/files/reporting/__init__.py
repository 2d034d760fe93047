"""Says what is not protected of a set, for `threefold status` and for a later recovery.

set_observations.py has what the agent has observed, such as files that change all the time, and gaps.py puts that into
words. retired.py finds sets that are no longer protected.
"""
