"""Decides from a standby's positions whether its replay has stopped, or fails again and again. Pure.

An idle standby and a stuck one both stay at one position. The wait event of the startup process tells them apart: only
the idle one waits for WAL.
"""

from __future__ import annotations

from typing import Final

from threefold.features.standby.position import StandbyPosition
from threefold.kernel.errors import Damaged, ThreefoldError, Unavailable
from threefold.kernel.lsn import Lsn

STALL_S: Final = 10.0  # twice the time for which a query may delay the replay
_MAX_FAILURES: Final = 3


class NotReplaying(Unavailable):
    """The standby runs, but does not apply the WAL that it has."""


class ReplayFails(Damaged):
    """PostgreSQL lacks WAL, or ends at the same WAL after each start. A rebuild from a snapshot may help."""


class ReplayWatch:
    """Follows the positions and the crashes of one standby, to notice a replay that is stuck or keeps failing.

    All times are from a monotonic clock.
    """

    def __init__(self) -> None:
        self._at = self._furthest = Lsn(0)
        self._moved_at = self._idle_at = 0.0
        self._failures = 0  # ends of PostgreSQL since the replay last made progress
        self._failure = ""

    def started(self, now: float) -> None:
        """Record that PostgreSQL has just started, so that the time before does not count as a stalled replay."""
        self._moved_at = self._idle_at = now

    def observe(self, position: StandbyPosition, now: float) -> None:
        """Record a position of the standby: whether its replay has moved, or is idle.

        New progress, or waiting for WAL, also resets the count of PostgreSQL's failures.
        """
        if position.replayed != self._at:
            self._at, self._moved_at, self._idle_at = position.replayed, now, now
        if position.waits_for_wal or position.wait_event is None:
            self._idle_at = now
        if position.waits_for_wal or position.replayed > self._furthest:
            self._failures, self._furthest = 0, max(position.replayed, self._furthest)

    def unmoved_s(self, now: float) -> float:
        """Return the seconds since the replay's position last changed, or since PostgreSQL started."""
        return now - self._moved_at

    def ended(self, error: ThreefoldError) -> ThreefoldError:
        """Count an unexpected end of PostgreSQL, and return the error that the caller should raise for it.

        That is ``error``, or ReplayFails if the replay has failed too often without progress.
        """
        self._failures, self._failure = self._failures + 1, error.message
        if isinstance(error, Damaged) and self._failures >= _MAX_FAILURES:
            return ReplayFails(error.message, hint="`threefold snapshot` gives the next rebuild a later start")
        return error

    def fault(self, position: StandbyPosition, now: float) -> str:
        """Return the reason why the standby does not replay, or "" if it does, or has nothing to replay."""
        if self._failures > 1:
            return f"PostgreSQL has ended {self._failures} times without progress: {self._failure}"
        if now - self._idle_at <= STALL_S:
            return ""
        doing = f"waits for {position.wait_event}" if position.wait_event else "is busy with one record"
        return f"the replay stays at {position.replayed}: the startup process {doing}"


class RepeatsCopy(ReplayFails):
    """A start of the standby would replay the copy of a database a second time, which destroys that database.

    A standby that does not stream is never in this state after its rebuild.
    """
