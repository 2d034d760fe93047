"""The status of a system as typed values and as JSON, for the command line and for a web console.

workflows/status/collector.py asks the stores and the primary; this package derives the status from their answers.
"""
