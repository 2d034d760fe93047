"""The verb `threefold recover`.

Begin with `run.py`, which takes the steps. `options.py` defines the options, and `arguments.py` checks them.
`remaining_files.py` continues a recovery of which only the files are left. `final_report.py` assembles the result with
the lines of `boot.py`, `client_access.py`, `recovered_files.py` and `protection_steps.py`.
"""
