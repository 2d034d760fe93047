"""The checks of a system. check_list.py lists and describes them; the other modules have their code.

`threefold check` runs all of them (on_request.py), and the leader on schedule (health/monitor/check_runner.py).
"""
