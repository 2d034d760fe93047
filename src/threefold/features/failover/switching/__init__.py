"""Makes another site the active one: the journal of switches, their steps, and the standby that is promoted.

Read protect/sites/switch_steps.py first. It defines the steps of a switch, and which site they make active.
protect/sites/step_consensus.py decides each step on two of three stores, and protect/sites/switch_journal.py runs that
procedure against the stores. switch.py carries a switch out, and explains why two sites never confirm commits together.
It fixes the end of the log, controls PostgreSQL through standby_manager.py, and names the one folder that may be
promoted with copy_id.py.

The application's files take part too. standby/files_copy.py and files/restoring/sweep.py maintain their copies, and
site_files.py completes these before the promotion. files_agents.py then runs the site's files agents, and
protect/sites/files_site_rule.py keeps an agent with outdated files idle.

For the operator, switch_request.py checks a requested switch and estimates its duration, and switch_words.py describes
its progress. protect/sites/stale_switch.py abandons an automatic switch whose agent has died.
"""
