"""Decides how long WAL for which no commit waits is held back, so that more of it shares one write. Pure.

- Under durability ``async``, commits wait only until the WAL is received. All WAL is held for a part of ``max_lag``.
- Under ``sync``, WAL without the end of a transaction is held, if a store charges for writes. The next commit takes it
  along.

The WAL does not show that a session has chosen ``synchronous_commit = on``. So the primary is asked every second, and
the gathering pauses when a commit waits there. Gathering never changes what is confirmed.
"""

from __future__ import annotations

from collections.abc import Sequence
from math import inf
from typing import Final

from threefold.postgres.wal.awaited_records import AwaitedRecords
from threefold.protect.primary.commit_rules import canonical
from threefold.protect.primary.commit_wait import PrimaryState
from threefold.storage.terms import GATHER_S, gather_s

_STATE_VALID_S: Final = 3.0
_WAITS_S: Final = 0.25  # a commit that waits only for the receipt of its WAL does not take this long
_PAUSE_S: Final = 60.0
_BUSY_S: Final = 0.01  # so soon after a commit, the WAL is not parsed: that would slow a busy system down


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
