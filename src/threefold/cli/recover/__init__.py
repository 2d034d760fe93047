"""The verb `threefold recover`. Its steps are in host/recovering.

`options.py` defines the options, and `arguments.py` checks them. `run.py` shows the steps, and `final_report.py`
assembles the result with the lines of `recovered_files.py` and `protection_steps.py`.
"""
