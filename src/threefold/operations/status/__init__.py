"""The status of a system as typed values and as JSON, for the command line and for a web console.

status/collector.py collects it; this package derives it from the answers.
"""
