"""Judges from what was observed whether a system is protected, and which finding is the cause.

Start with judgement.py, which combines the rules for each subject: protection.py rates the primary, the leader and the
stores, files_condition.py each set of files, and full_line.py the line to the stores. causes.py decides which findings
only follow from another, and says the cause plainly.
"""
