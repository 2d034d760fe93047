"""`threefold console`: pages that show the protection of systems, and run their commands as jobs.

Begin with console_app.py, which serves the package `pages` behind the links of access_links.py. All requests share
console_state.py, and each page answers through console_visit.py. shown_systems.py reads the state of the systems,
next_action.py decides what a page leads with, and console_words.py explains the terms.

The package `actions` turns a preview into a command, which the package `jobs` runs. planned_recovery.py and
store_facts.py read what the previews show. recovered_copies.py and restored_files.py keep what jobs have produced.
catalogues.py, plan_site.py and records_site.py keep a system's files, plan and records service between requests.
"""
