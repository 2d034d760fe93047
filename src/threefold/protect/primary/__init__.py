"""What the commits of the protected server wait for, and who may change that.

commit_rules.py has PostgreSQL's rules. commit_wait.py applies them to what a primary reports (primary_facts.py,
agent_links.py). cluster_manager.py recognises Patroni and CloudNativePG, and manager_advice.py words each change in
their terms. active_site.py names the site that is protected.
"""
