"""Decides how long WAL is held back, so that more of it shares one slot of the log. Pure.

**Group commit** lets commits wait for each other, so that one slot carries several.

A slot costs the same processor time and the same paid requests for one commit as for twenty. So commits that arrive
while a slot is in flight wait, as with PostgreSQL's commit_delay. How long depends on the latency of the stores:

- *Near* stores answer within `NEAR_LATENCY_S`. Commits wait until the slot in flight is settled. They never wait
  longer, because the next slot is sent immediately.
- *Far* stores take longer. Commits wait for a small fraction of a slot's latency. Slots are pipelined, so waiting for
  the slot in flight would cost two round trips instead of one. The fraction is an eighth. With a wide window, it
  shrinks as more slots are in flight, so only a busy system sends more requests.

The latency is the recent minimum, not the average: a busy machine makes near stores look slow, and additional slots
would slow it down further.

**Gathering** holds back the WAL for which no commit waits.

- Under durability ``async``, commits wait only until the WAL is received. All WAL is held for a part of ``max_lag``.
- Under ``sync``, WAL without the end of a transaction is held, if a store charges for writes. The next commit takes it
  along.

The WAL does not show that a session has chosen ``synchronous_commit = on``. So the primary is asked every second, and
the gathering pauses when a commit waits there. Gathering never changes what is confirmed.

`AwaitedRecords` notices the WAL records for which a session may wait until a standby has flushed them. PostgreSQL waits
for synchronous standbys only at the end of a transaction, and at its PREPARE (`SyncRepWaitForLSN`). A backup waits for
its segment switch, a shutdown for its checkpoint, and a person for a restore point. The numbers are those of
access/rmgrlist.h and catalog/pg_control.h.
"""

from __future__ import annotations

from collections.abc import Sequence
from math import inf
from typing import Final

from threefold.kernel.errors import ThreefoldError
from threefold.postgres.wal.splitter import WAL_PAGE_BYTES, WalSplitter
from threefold.protect.primary.commit_rules import canonical
from threefold.protect.primary.commit_wait import PrimaryState
from threefold.storage.quorum.constants import WINDOW
from threefold.storage.terms import GATHER_S, gather_s

_RM_XLOG, _RM_XACT = 0, 1
_INFO_AT, _RM_AT = 16, 17
# XLOG_CHECKPOINT_ONLINE, XLOG_NEXTOID, XLOG_FPI_FOR_HINT, XLOG_FPI and XLOG_CHECKPOINT_REDO
_UNAWAITED_XLOG: Final = frozenset({0x10, 0x30, 0xA0, 0xB0, 0xE0})
_MAX_PARSED_BYTES: Final = 64 * 1024  # parsing more would delay a commit

# The longest time in seconds that a commit waits for others.
NEAR_LATENCY_S: Final = 0.005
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

_STATE_VALID_S: Final = 3.0
_WAITS_S: Final = 0.25  # a commit that waits only for the receipt of its WAL does not take this long
_PAUSE_S: Final = 60.0
_BUSY_S: Final = 0.01  # so soon after a commit, the WAL is not parsed: that would slow a busy system down


class AwaitedRecords(WalSplitter):
    """Follows a stream of WAL. After a gap, it finds the records again from the next page on."""

    def __init__(self, segment_size: int) -> None:
        super().__init__()
        self._wal_segment_size = segment_size
        self._expected = -1  # the LSN of the next byte, while the records are followed
        self._found = False

    def may_be_in(self, parts: Sequence[bytes | memoryview], start: int, end: int) -> bool:
        """Decide whether an awaited record may end in the WAL ``parts``, from ``start`` to ``end``. In doubt it may."""
        if end - start > _MAX_PARSED_BYTES:
            return True
        data = b"".join(parts)
        if start != self._expected:
            skipped = -start % WAL_PAGE_BYTES
            if skipped >= len(data):
                return True
            self.seek(start + skipped, self._wal_segment_size)
            data, self.end = data[skipped:], 0
        self._found = not self.end  # until a first record is complete, the WAL may continue one of any kind
        try:
            self.feed(data)
        except ThreefoldError:
            return True
        self._expected = end
        return self._found

    def record(self, data: bytes, at: int, length: int) -> None:  # noqa: ARG002 - the header is enough
        """Note whether this record is an awaited one."""
        manager, kind = data[at + _RM_AT], data[at + _INFO_AT] & 0xF0
        if manager == _RM_XACT or (manager == _RM_XLOG and kind not in _UNAWAITED_XLOG):
            self._found = True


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
        if self._several and self._min_took <= NEAR_LATENCY_S:
            self._together_until = now + min(took / 2, TOGETHER_S)

    def delay_s(self, unsettled: int, now: float, window: int = WINDOW) -> float:
        """Return how long a commit that has arrived waits for others, while ``unsettled`` slots are in flight."""
        if not unsettled:
            delay = self._together_until - now
        elif self._min_took <= NEAR_LATENCY_S:
            delay = self._sent_at + NEAR_LATENCY_S - now
        else:
            delay = self._sent_at + self._far_interval_s(unsettled, window) - now
        return delay if delay > _MIN_DELAY_S else 0.0

    def _far_interval_s(self, unsettled: int, window: int) -> float:
        """Return the time between two slots for stores with a high latency.

        The interval leaves room in one round trip for twice the slots that are in flight.
        """
        under_load = max(self._min_took / min(2 * unsettled, window), _MIN_INTERVAL_S)
        return min(self._min_took / WINDOW, under_load, NEAR_LATENCY_S)


class Gathering:
    """Says for each piece of WAL how long it may wait. ``max_lag`` is None under durability ``sync``."""

    def __init__(self, max_lag: float | None, wal_segment_bytes: int, *, is_charged: bool) -> None:
        self._is_async = max_lag is not None
        self._hold_s = gather_s(max_lag) if max_lag is not None else GATHER_S if is_charged else 0.0
        self._wal_segment_bytes = wal_segment_bytes
        self._awaited = AwaitedRecords(wal_segment_bytes)
        self._allowed_until = self._paused_until = self._awaited_at = -inf

    def observe(self, state: PrimaryState, now: float, *, is_holding: bool) -> bool:
        """Take in the primary's state, and return whether WAL may still be held back."""
        if is_holding and state.waiting_s > _WAITS_S:
            self._paused_until = now + _PAUSE_S
        levels = {state.synchronous_commit, *(canonical(each.value) for each in state.overrides)}
        # Without the right to see other sessions, a waiting commit would go unnoticed.
        commits_may_wait = self._is_async and ("on" in levels or not state.sees_standbys)
        is_allowed = not (commits_may_wait or state.stand_in or now < self._paused_until)
        self._allowed_until = now + _STATE_VALID_S if is_allowed else -inf
        return is_allowed

    def hold_s(self, parts: Sequence[bytes | memoryview], start: int, end: int, now: float) -> float:
        """Return how long the WAL ``parts``, from ``start`` to ``end``, may wait for more; 0 if it must be sent."""
        if not self._hold_s or now > self._allowed_until or now - self._awaited_at < _BUSY_S:
            return 0.0
        if start // self._wal_segment_bytes != end // self._wal_segment_bytes:
            return 0.0  # a snapshot ends with a segment switch, and waits for it
        if not self._is_async and self._awaited.may_be_in(parts, start, end):
            self._awaited_at = now
            return 0.0
        return self._hold_s
