"""The simulation of successions: which of several machines is production, through disasters, clones and take-overs.

The product's code makes the decisions: `ProductionGate`, the election with its polls, `StoredChain`, the beacons, the
guard's `Knowledge`, and the files agent's check of the leader. It runs in virtual time, on stores in memory.

- `run.py` draws the events, and ends each run with the checks of liveness. `checker.py` has the rules of safety.
- `machine.py` stands for PostgreSQL, and `stores.py` for the stores and the lines to them.
- `log.py` stands for the quorum log, with the guarantees that the other worlds check.
- `draas_server.py` repeats the order of the steps of `LeaderLoop` and `Candidate`. Change it together with them.
- `standbys.py` has the guard and the files agent.

Left out: switches and catch-ups, idle leaders, earlier builds, and the guard's timing, which the world "guard" has.
"""
