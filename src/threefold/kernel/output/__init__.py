"""The values and words in which work reports to people and to programs. Only `cli` prints them.

finding.py is the result of every check, and remedy.py holds its commands as data. hints.py and user_shell.py spell
commands for the reader's shell. progress.py and notes.py accompany long work. words.py formats sizes and durations, and
json_value.py, metrics.py and sql_text.py spell values for programs.
"""
