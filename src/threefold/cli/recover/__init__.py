"""The verb `threefold recover`.

Begin with `run.py`, which takes the steps. `options.py` defines the options, and `arguments.py` checks them.
`host/recovering/repeated_recovery.py` continues a recovery of which only the files are left. `final_report.py`
assembles the result with the lines of `host/recovering/start_at_boot.py`, `recover/server_settings/client_access.py`,
`recovered_files.py` and `protection_steps.py`.
"""
