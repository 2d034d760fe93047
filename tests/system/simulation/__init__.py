"""The simulation of the quorum log: tests/README.md#simulation-of-the-log has an overview.

Segments have 64 to 256 bytes and entries 3 to 40, so 40 simulated seconds fill and trim dozens of segments. The faults:

- Connections delay, reorder and lose requests and replies, answer 503 or 409, or take effect up to a minute late.
- Stores are slow or unreachable, sometimes two together; omit five seconds from listings; damage copies, also while
  the reply is lost; or lose their disk. The third copy may be waiting for its batch (`--world batching`).
- Leaders stall for minutes, crash, restart, compete with up to four others, take over by force, and trim during a
  take-over. They declare different windows, and change how much of them they use (`--world wide`).
- The primary flushes half a record, is lost or disconnected, jumps ahead or back, or is recovered twice onto the
  same timeline.
- Switches, catch-ups and replacements have the faults that `switching.py`, `catch_ups.py` and
  `store_replacement.py` describe. A switch can also be continued by another agent, or abandoned at the last moment.

A run stays within the promise: either one store at a time loses its data, or one copy of an object is damaged (two, of
an unsettled entry while the primary lives). At the end all faults stop.

Readers use any two or three stores at any moment. An auditor checks the log's guarantees, and the invariants in the
docstrings of `checker.py`, `catch_ups.py` and `log_parts.py`. It also checks that an epoch has one owner, that all
readers find the same parts, and that the log never "contradicts itself". A recovered primary must append within 600
simulated seconds, and a leader must pass a doubly damaged entry within 8.

Filling a store is modelled as one step by the newest claim's leader, for a store that it does not count. Production
must keep that rule, or one copy could look like two.
"""
