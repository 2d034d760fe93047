"""Decides from a standby's positions whether its replay has stopped, or fails again and again. Pure.

An idle standby and a stuck one both stay at one position. The wait event of the startup process tells them apart: only
the idle one waits for WAL.
"""

from __future__ import annotations

from typing import Final

from threefold.engine.standby.position import StandbyPosition
from threefold.kernel.errors import Damaged, ThreefoldError, Unavailable
from threefold.kernel.lsn import Lsn

STALL_S: Final = 10.0  # twice the time for which a query may delay the replay
_MAX_FAILURES: Final = 3


class NotReplaying(Unavailable):
    """The standby runs, but does not apply the WAL that it has."""


class ReplayFails(Damaged):
    """PostgreSQL lacks WAL, or ends at the same WAL after each start. A rebuild from a snapshot may help."""


class ReplayWatch:
    """The progress of one standby. Times are monotonic."""

    def __init__(self) -> None:
        self._at = self._furthest = Lsn(0)
        self._moved_at = self._idle_at = 0.0
        self._failures = 0  # ends of PostgreSQL since the replay last made progress
        self._failure = ""

    def started(self, now: float) -> None:
        self._moved_at = self._idle_at = now

    def observe(self, position: StandbyPosition, now: float) -> None:
        if position.replayed != self._at:
            self._at, self._moved_at, self._idle_at = position.replayed, now, now
        if position.waits_for_wal or position.wait_event is None:
            self._idle_at = now
        if position.waits_for_wal or position.replayed > self._furthest:
            self._failures, self._furthest = 0, max(position.replayed, self._furthest)

    def unmoved_s(self, now: float) -> float:
        return now - self._moved_at

    def ended(self, error: ThreefoldError) -> ThreefoldError:
        """Count an end of PostgreSQL. Returns ``error``, or ReplayFails if the replay has failed too often."""
        self._failures, self._failure = self._failures + 1, error.message
        if isinstance(error, Damaged) and self._failures >= _MAX_FAILURES:
            return ReplayFails(error.message, hint="`threefold snapshot` gives the next rebuild a later start")
        return error

    def fault(self, position: StandbyPosition, now: float) -> str:
        """Why the standby does not replay; "" if it does, or has nothing to replay."""
        if self._failures > 1:
            return f"PostgreSQL has ended {self._failures} times without progress: {self._failure}"
        if now - self._idle_at <= STALL_S:
            return ""
        doing = f"waits for {position.wait_event}" if position.wait_event else "is busy with one record"
        return f"the replay stays at {position.replayed}: the startup process {doing}"


class RepeatsCopy(ReplayFails):
    """A start would destroy a database. A standby that does not stream is never in this state after its rebuild."""
