"""The verb `threefold recover`. Its steps are in host/recovering.

`options.py` defines the options, and `arguments.py` checks them. `run.py` begins the work. `recovery_terminal.py`
shows the steps, and `final_report.py` assembles the result with the lines of `recovered_files.py` and
`protection_steps.py`. With a recovery file, `all_steps.py` adds the steps before and after, `plan_view.py` asks, and
`letting_in.py` protects the database and starts the application.
"""
