"""Decides when a waiting DRaaS server takes over leadership. Pure: the time is an argument.

The decision affects liveness only. A take-over that comes too early ends the epoch of a healthy leader, which costs
about a second and loses no data. So a waiting server may react quickly, but two servers must not keep ending each
other's epochs:

- The leader counts as silent when its beacon has not *changed* for a while, measured with the waiting server's clock.
- The leader counts as dead or cut off when the primary takes writes, is reachable from here, and has no standby that
  streams. This timer restarts when the leader reports that it is between two epochs, and when another epoch is claimed.
- A server that was fenced before it could stream doubles its timeouts for the next attempt.

A candidate whose primary does not continue the log would begin a new part of the log. Two DRaaS servers with different
primaries could then end each other's epochs for ever. Such a candidate therefore never takes over from a living leader,
not even from one that is cut off from its primary. If it has seen the leader stream from another server, it also waits
`RESTART_S` so that the leader can be restarted.

An idle leader sees a candidate's connection to its primary within a second. A candidate with another primary wakes it
through the stores, and allows for that time.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

from threefold.engine.health.beacon import WAKE_S, LeaderStatus

# How long a leader that protects another server may be silent. It allows for an update or a restart of its machine.
RESTART_S: Final = 120.0
# The leader protects another server if so many beacons in a row report "streaming" while our primary has no stream.
# A single such beacon may only be late.
_BEATS_ELSEWHERE: Final = 3
# The largest factor for the timeouts of a server that was fenced several times in a row.
_MAX_FACTOR: Final = 16


@dataclass(frozen=True, slots=True)
class TakeoverTimeouts:
    """The seconds that a waiting DRaaS server lets pass before it takes over from the leader.

    ``silence`` applies to a beacon that does not change. ``cut_off`` applies to a reachable primary from which no
    standby streams; with None, that is no reason for a take-over.
    """

    silence: float
    cut_off: float | None = None

    def times(self, fenced: int) -> TakeoverTimeouts:
        """Return these timeouts, doubled for each of the ``fenced`` times in a row that this server was fenced."""
        factor = min(2**fenced, _MAX_FACTOR)
        return TakeoverTimeouts(self.silence * factor, None if self.cut_off is None else self.cut_off * factor)


@dataclass(frozen=True, slots=True)
class TakeoverObservation:
    """What a waiting DRaaS server has seen of the leader and the primary in one poll.

    ``leader`` is the newest beacon in the stores. ``claimed`` is the highest epoch that the stores list.
    """

    leader: LeaderStatus | None
    gone: bool = False  # the leader ran on this machine, and its process has ended
    claimed: int = 0
    production: bool = False  # the primary answered and takes writes
    streams: bool = False  # a standby streams from the primary's replication slot
    beacon_unknown: bool = False  # too few stores answered to know whether a beacon exists


class Election:
    """Decides during one wait for leadership when the waiting DRaaS server takes over.

    ``switch`` is the number of the switch that made our site active. ``new_part`` means that our primary does not
    continue the log.
    """

    def __init__(self, timeouts: TakeoverTimeouts, switch: int, now: float, *, new_part: bool = False) -> None:
        """Begin the wait for leadership at the time ``now``, with no beacon of a leader seen yet."""
        self._timeouts = TakeoverTimeouts(timeouts.silence) if new_part else timeouts
        self._new_part = new_part
        self._beats_elsewhere = 0
        self._switch = switch
        self._beat: tuple[int, int] | None = None
        self._changed = now  # when the beacon last changed
        self._claimed = 0
        self._idle: float | None = None  # since when the primary has had no stream

    @property
    def protects_another(self) -> bool:
        """Return whether the leader streams from another server than our primary.

        This is detected only while our primary does not continue the log.
        """
        return self._beats_elsewhere >= _BEATS_ELSEWHERE

    def takeover_reason(self, seen: TakeoverObservation, now: float) -> str:  # noqa: C901, PLR0911, PLR0912 - the rules of the election, in their order
        """Take in one observation, and return the reason to take over now, or "" while this server has to wait."""
        leader = seen.leader
        if leader is None:
            if self._beat:
                return ""
            if not seen.beacon_unknown:
                return "no leader has been seen yet"
            silent = now - self._changed >= self._timeouts.silence
            return f"no store has given a leader's beacon for {self._timeouts.silence:g} s" if silent else ""
        if (leader.epoch, leader.beat) != self._beat:
            self._beat, self._changed = (leader.epoch, leader.beat), now
            if self._new_part and seen.production and leader.state == "streaming":
                self._beats_elsewhere = 0 if seen.streams else self._beats_elsewhere + 1
        if leader.switch < self._switch:
            return "the leader led for a site that is no longer active"
        if self.protects_another and now - self._changed < RESTART_S:
            return ""
        if leader.state == "stopped":
            return "the leader stopped cleanly"
        if seen.gone:
            return "the leader's process has ended"
        silence = self._timeouts.silence + (WAKE_S if leader.idle_s and self._new_part else 0)
        if now - self._changed >= silence:
            return f"the leader has been silent for {silence:g} s"
        if seen.claimed != self._claimed or leader.state == "between-epochs" or not seen.production or seen.streams:
            self._claimed, self._idle = seen.claimed, None
        elif self._idle is None:
            self._idle = now
        elif self._timeouts.cut_off is not None and now - self._idle >= self._timeouts.cut_off:
            return f"the primary is reachable and has had no stream for {self._timeouts.cut_off:g} s"
        return ""
