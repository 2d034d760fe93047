"""The values and words in which work reports to people and to programs. Only `cli` prints them.

finding.py is the result of every check, and progress.py and notes.py accompany long work. words.py formats sizes and
durations. hints.py and user_shell.py complete the commands in messages. json_value.py, finding_format.py, metrics.py
and sql_text.py spell values for programs.
"""
