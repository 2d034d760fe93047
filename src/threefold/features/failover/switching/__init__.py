"""Makes another site the active one: carries out the steps that protect/sites records, and promotes the standby.

switch.py carries a switch out, and explains why two sites never confirm commits together.
It fixes the end of the log, controls PostgreSQL through standby_manager.py, and names the one folder that may be
promoted with copy_id.py.

The application's files take part too. standby/files_copy.py and files/restoring/sweep.py maintain their copies, and
site_files.py completes these before the promotion. It then runs the site's files agents, and
protect/sites/files_site_rule.py keeps an agent with outdated files idle.

For the operator, switch_request.py checks a requested switch and estimates its duration, and switch_words.py describes
its progress. protect/sites/stale_switch.py abandons an automatic switch whose agent has died.
"""
