"""Drills: a recovery into an isolated copy, its checks, and the signed report.

Begin with drill_runner.py, which runs one drill, and drill_steps.py, which has its steps in order. drill_copy.py
recovers the database and drilled_files.py the files. sandbox.py and copy_isolation.py keep the copy away from
production. copy_integrity.py, application.py and new_machine.py check it, and criteria.py judges the facts, which
drill_result.py defines. disaster.py stops a drill when a real disaster begins. drill_wiring.py builds a drill from the
settings, and reports/archive.py keeps the reports. stored_estimate.py estimates a real recovery with the drills' rates.
"""
