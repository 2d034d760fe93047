"""Measures the state of a system once, for `threefold status`, the console and the CRM.

collector.py asks the stores and the primary, and operations/status derives the facts from their answers.
engine/health/judgement.py judges them, as it does for the metrics and the alerts, and cli/status prints the result.
"""
