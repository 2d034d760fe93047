"""Notices that the active site has failed, and makes another site the active one (docs/explanation/failover.md).

Each site runs an agent (`threefold standby`). Start with site_agent.py, which runs four loops:

1. `JournalView` (agent_deps.py) reads the journal of switches, which says which site is active.
2. site_evaluator.py diagnoses the active site with the package `detection`, and orders a switch if failover_policy.py
   advises one. upgrade_hold.py tells the policy about an upgrade.
3. site_role.py does what the journal asks of this site, with the package `switching`. To follow the warm standby,
   continue with switching/standby_manager.py, and then with the package `features.standby`.
4. protect/sites/agent_beacon.py publishes the agent's status. It includes the state of the system (states.py), and the
   redundancy that is missing (`RedundancyWatch`, deficiency.py).

agent_deps.py holds what these parts share, and failover_wiring.py builds them. For an operator's switch,
request_reader.py reads the state that it is checked against, and switch_host.py decides whether this machine can carry
it out. failover_readiness.py checks in advance whether a fail-over could work.
"""
