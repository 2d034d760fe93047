"""Drills: a recovery into an isolated copy, its checks, and the signed report.

Begin with runner.py, which runs one drill, and steps.py, which has its steps in order. copy.py recovers the database
and files.py the files. sandbox.py keeps the copy away from production. reports/archive.py keeps the reports.
"""
