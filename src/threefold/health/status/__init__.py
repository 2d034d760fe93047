"""Measures the state of a system once, for `threefold status`, the console and the CRM.

collector.py asks the stores and the primary, and health/rules/judgement.py judges their answers, as it does for the
metrics and the alerts. system_status.py is the result, which json_form.py and status_words.py spell for programs and
people.
"""
