"""Notices that the active site has failed, and makes another site the active one (docs/explanation/failover.md).

Each site runs an agent (`threefold standby`). Start with site_agent.py, which runs four loops:

1. agent_deps.py reads the journal of switches, which says which site is active.
2. site_evaluator.py diagnoses the active site with the package `detection`, and orders a switch if failover_policy.py
   advises one. upgrade_hold.py and site_evaluator.py tell the policy about an upgrade, and about a cluster with its own
   fail-over. site_evaluator.py dates the failure for the order.
3. site_role.py does what the journal asks of this site, with the package `switching`. To follow the warm standby,
   continue with switching/standby_manager.py, and then with standby/warm_standby.py,
   features/standby/standby_runner.py, features/standby/log_feeder.py, features/standby/standby_promotion.py and
   features/standby/standby_tablespaces.py.
4. agent_beacon.py publishes the agent's status. It includes the state of the system (states.py), and the redundancy
   that is missing (redundancy_watch.py, deficiency.py).

agent_deps.py holds what these parts share. failover_readiness.py checks in advance whether a fail-over could work.
"""
