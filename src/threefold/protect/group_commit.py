"""Group commit: how long commits wait for each other so that one slot of the log carries several. Pure.

A slot costs the same processor time and the same paid requests for one commit as for twenty. So commits that arrive
while a slot is in flight wait, as with PostgreSQL's commit_delay. How long depends on the latency of the stores:

- *Near* stores answer within `GATHER_S`. Commits wait until the slot in flight is settled. They never wait longer,
  because the next slot is sent immediately.
- *Far* stores take longer. Commits wait for a small fraction of a slot's latency. Slots are pipelined, so waiting for
  the slot in flight would cost two round trips instead of one.

The latency is the recent minimum, not the average: a busy machine makes near stores look slow, and additional slots
would slow it down further.
"""

from __future__ import annotations

from typing import Final

# The longest time in seconds that a commit waits for others.
GATHER_S: Final = 0.005
# Commits that one slot releases are usually followed by the next commits of the same clients. When a slot carried
# several, the next one waits for half of the last slot's latency, but no longer than this. Without the wait the clients
# would split into two groups, each waiting for the other group's slot.
TOGETHER_S: Final = 0.002
# Far stores: the fraction of a slot's latency between two slots, and the smallest such interval.
_FAR_FRACTION: Final = 1 / 8
_MIN_INTERVAL_S: Final = 0.001
# How fast the minimum rises after the latency has grown: it adapts within a few hundred slots.
_WEIGHT: Final = 1 / 256


class GroupCommit:
    """Measures the latency of slots and calculates how long commits wait."""

    def __init__(self) -> None:
        self._took = 0.0  # latency in seconds of the change that was settled last
        self._min_took = 0.0  # recent minimum of the latency, in seconds

    def settled(self, took: float) -> None:
        """Record that a change was settled ``took`` seconds after it arrived."""
        self._took = took
        if self._min_took == 0.0 or took < self._min_took:
            self._min_took = took
        else:
            self._min_took += (took - self._min_took) * _WEIGHT

    @property
    def _far(self) -> bool:
        return self._min_took > GATHER_S

    @property
    def apart(self) -> float:
        """The minimum interval in seconds between two slots while one is in flight."""
        return min(max(self._min_took * _FAR_FRACTION, _MIN_INTERVAL_S), GATHER_S) if self._far else GATHER_S

    def delay_s(self, commits: int) -> float:
        """Seconds to wait for more commits after the first one, when the last slot carried ``commits``."""
        return min(self._took / 2, TOGETHER_S) if commits > 1 and not self._far else 0.0
