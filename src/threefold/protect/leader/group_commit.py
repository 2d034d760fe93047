"""Group commit: how long commits wait for each other so that one slot of the log carries several. Pure.

A slot costs the same processor time and the same paid requests for one commit as for twenty. So commits that arrive
while a slot is in flight wait, as with PostgreSQL's commit_delay. How long depends on the latency of the stores:

- *Near* stores answer within `GATHER_S`. Commits wait until the slot in flight is settled. They never wait longer,
  because the next slot is sent immediately.
- *Far* stores take longer. Commits wait for a small fraction of a slot's latency. Slots are pipelined, so waiting for
  the slot in flight would cost two round trips instead of one. The fraction is an eighth. With a wide window, it
  shrinks as more slots are in flight, so only a busy system sends more requests.

The latency is the recent minimum, not the average: a busy machine makes near stores look slow, and additional slots
would slow it down further.
"""

from __future__ import annotations

from math import inf
from typing import Final

from threefold.storage.quorum.constants import WINDOW

# The longest time in seconds that a commit waits for others.
GATHER_S: Final = 0.005
# Commits that one slot releases are usually followed by the next commits of the same clients. When a slot carried
# several, the next one waits for half of the last slot's latency, but no longer than this. Without the wait the clients
# would split into two groups, each waiting for the other group's slot.
TOGETHER_S: Final = 0.002
# Far stores: a wide window brings slots no closer than this. More slots would cost more time than they save.
_MIN_INTERVAL_S: Final = 0.001
# How fast the minimum rises after the latency has grown: it adapts within a few hundred slots.
_WEIGHT: Final = 1 / 256
# More bytes than this in one read are not small commits, and the next ones are sent without waiting for others.
_BULK_BYTES: Final = 128 * 1024
_MIN_DELAY_S: Final = 0.0005  # the timers of the event loop count whole milliseconds


class GroupCommit:
    """Measures the latency of slots and calculates how long commits wait. Times are monotonic seconds."""

    def __init__(self) -> None:
        self._min_took = 0.0  # recent minimum of the latency
        self._sent_at = -inf
        self._several = False  # the last slot carried several commits
        self._together_until = -inf

    def sent(self, messages: int, size: int, now: float) -> None:
        """Record that ``messages`` WAL messages of the primary, ``size`` bytes in all, went to the log together."""
        self._sent_at = now if size < _BULK_BYTES else -inf
        self._several = messages > 1 and size < _BULK_BYTES

    def settled(self, took: float, now: float) -> None:
        """Record that a change was settled ``took`` seconds after it arrived."""
        if self._min_took == 0.0 or took < self._min_took:
            self._min_took = took
        else:
            self._min_took += (took - self._min_took) * _WEIGHT
        if self._several and self._min_took <= GATHER_S:
            self._together_until = now + min(took / 2, TOGETHER_S)

    def delay_s(self, unsettled: int, now: float, window: int = WINDOW) -> float:
        """Return how long a commit that has arrived waits for others, while ``unsettled`` slots are in flight."""
        if not unsettled:
            delay = self._together_until - now
        elif self._min_took <= GATHER_S:
            delay = self._sent_at + GATHER_S - now
        else:
            delay = self._sent_at + self._far_interval_s(unsettled, window) - now
        return delay if delay > _MIN_DELAY_S else 0.0

    def _far_interval_s(self, unsettled: int, window: int) -> float:
        """Return the time between two slots for stores with a high latency.

        The interval leaves room in one round trip for twice the slots that are in flight.
        """
        under_load = max(self._min_took / min(2 * unsettled, window), _MIN_INTERVAL_S)
        return min(self._min_took / WINDOW, under_load, GATHER_S)
