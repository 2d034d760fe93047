"""The signed reports of drills: their format, their chain, where they are kept, and when the next one is due.

Begin with archive.py, which keeps a report in the local folder and in the stores (stored_reports.py). contents.py
writes the report, in the format of signed_files.py. report_summary.py has what chain.py and drill_schedule.py need to
know of it. report_verification.py verifies a folder of reports, and report_words.py formats their values.
"""
