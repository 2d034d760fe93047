"""The verb `threefold recover`.

Begin with `run.py`, which takes the steps. `options.py` defines the options, and `arguments.py` checks them.
`remaining_files.py` continues a recovery of which only the files are left. `final_report.py` assembles the result from
the lines of `final_report.py`, `boot.py`, `recovered_files.py`, `protection_steps.py` and `protection_steps.py`.
"""
