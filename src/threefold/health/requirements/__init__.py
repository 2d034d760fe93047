"""`threefold check`: whether a primary is configured so that it can be protected and recovered.

Every check changes nothing, and returns findings with a remedy. Start with `queries.py`, which reads the facts from the
primary, and `rules.py`, which judges them. For a cluster, `nodes.py` asks each host and `cluster_rules.py` compares
them; `protect/primary/manager_advice.py` words the remedies for Patroni and CloudNativePG.

The other modules each check one subject. `log_check.py` asks whether the primary continues the log in the stores.
`file_set_check.py` checks a set of files, which `files_survey.py` walks, and `applications.py` reports files that no
set protects. `recovery_machine.py` says what a recovery needs of its machine, and `unattended.py` what would stop
commits later. `activity.py` estimates the rate of writing commits, on which the stores' price depends.
"""
