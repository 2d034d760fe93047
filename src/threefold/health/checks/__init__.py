"""The checks of a system. check_list.py lists them, with how often each runs; the other modules have their code.

`threefold check` runs all of them (on_request.py), and the leader on schedule (health/monitor/check_runner.py).
"""
