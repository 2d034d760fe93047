"""Drills: a recovery into an isolated copy, its checks, and the signed report.

Begin with drill_runner.py, which runs one drill, and drill_steps.py, which has its steps in order. drill_copy.py
recovers the database and drilled_files.py the files. sandbox.py keeps the copy away from production. reports/archive.py
keeps the reports.
"""
