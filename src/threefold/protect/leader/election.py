"""Decides when a waiting DRaaS server takes over leadership. Pure: the time is an argument.

The decision affects liveness only. A take-over that comes too early ends the epoch of a healthy leader, which costs
about a second and loses no data. So a waiting server may react quickly, but two servers must not keep ending each
other's epochs:

- The leader counts as silent when its beacon has not *changed* for a while, measured with the waiting server's clock.
- The leader counts as dead or cut off when the primary takes writes, is reachable from here, and has no standby that
  streams. This timer restarts when the leader reports that it is between two epochs, and when another epoch is claimed.
- A recovery has recorded the beacon of its time. If that is still the newest one, the leader has been silent for at
  least as long as the recovered primary runs.
- A server that was fenced before it could stream doubles its timeouts for the next attempt.

The leader may also stream from another server, of which our primary is a clone or a recovery. While its beacon allows
that, only its silence counts. An idle leader is then woken through the stores first, because it does not see our
connection. If new beacons keep showing the other server alive, our primary has met production, and becomes a copy
(protect/production). A promoted primary gets more time, because the leader may be about to follow it, and the heir of a
catch-up is never a copy.

A primary that does not continue the log would begin a new part of it. Two DRaaS servers with different primaries could
then end each other's epochs for ever. So only a recovered one takes over from a leader that lives without its primary.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

from threefold.protect.production.life import shows_life, start_of_primary
from threefold.protect.reports.leader_beacon import WAKE_S, LeaderStatus

# So many new beacons must show another living primary. The first ones may describe ours before its restart.
_BEATS_ELSEWHERE: Final = 3
_BEATS_AFTER_PROMOTION: Final = 30  # about a minute, in which a cluster stops its former leader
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
        cut_off = None if self.cut_off is None else self.cut_off * factor
        return TakeoverTimeouts(self.silence * factor, cut_off)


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
    started: str = ""  # the start of the primary's postmaster, if it answered
    wake_up_overdue: bool = False  # an idle leader has had the time to answer this machine's request
    uptime_s: float = 0.0  # of the primary's postmaster


@dataclass(frozen=True, slots=True)
class Contender:
    """The primary for which a DRaaS server waits.

    ``new_part`` means that it does not continue the log, ``is_recovered`` that it is a candidate for a succession, and
    ``is_heir`` that a catch-up has fenced the log for it. ``beacon_at_recovery`` is the epoch and the beat that its
    recovery has read, or zeros.
    """

    timeline: int = 0
    new_part: bool = False
    is_recovered: bool = False
    is_heir: bool = False
    beacon_at_recovery: tuple[int, int] = (0, 0)


class Election:
    """Decides during one wait for leadership when the waiting DRaaS server takes over.

    ``switch`` is the number of the switch that made our site active.
    """

    def __init__(self, timeouts: TakeoverTimeouts, switch: int, now: float, contender: Contender) -> None:
        """Begin the wait for leadership at the time ``now``, with no beacon of a leader seen yet."""
        self._silence = timeouts.silence
        self._cut_off = timeouts.cut_off
        if contender.is_recovered:
            self._cut_off = timeouts.silence
        elif contender.new_part:  # two servers with different primaries would end each other's epochs for ever
            self._cut_off = None
        self._contender = contender
        self._beats_elsewhere = 0
        self._beats_needed = _BEATS_ELSEWHERE
        self._switch = switch
        self._beat: tuple[int, int] | None = None
        self._changed = now  # when the beacon last changed
        self._claimed = 0
        self._idle: float | None = None  # since when the primary has had no stream

    @property
    def met_production(self) -> bool:
        """Return whether the leader has proved that it streams from a living primary other than ours."""
        return self._beats_elsewhere >= self._beats_needed

    def takeover_reason(self, seen: TakeoverObservation, now: float) -> str:
        """Take in one observation, and return the reason to take over now, or "" while this server has to wait."""
        leader = seen.leader
        if leader is None:
            return self._reason_without_beacon(seen, now)
        self._note_beacon(leader, seen, now)
        if leader.switch < self._switch:
            return "the leader led for a site that is no longer active"
        if leader.state == "stopped":
            return "the leader stopped cleanly"
        if seen.gone:
            return "the leader's process has ended"
        # Our session on the primary wakes the leader, but brings no further beacons to the spared store.
        needs_request = bool(leader.spared) or self._may_be_elsewhere(leader, seen)
        awaits_wake_up = leader.idle_s and needs_request and not seen.wake_up_overdue
        silence = self._silence
        if awaits_wake_up:
            silence += WAKE_S
        if now - self._changed >= silence:
            return f"the leader has been silent for {silence:g} s"
        is_as_at_recovery = self._contender.is_recovered and self._beat == self._contender.beacon_at_recovery
        if is_as_at_recovery and not awaits_wake_up and seen.uptime_s >= silence:
            return "the leader has been silent since the recovery"
        return self._reason_without_stream(leader, seen, now)

    def _reason_without_beacon(self, seen: TakeoverObservation, now: float) -> str:
        """Return the reason to take over when no store has shown a beacon in this poll, or ""."""
        if self._beat:
            return ""
        if not seen.beacon_unknown:
            return "no leader has been seen yet"
        if now - self._changed >= self._silence:
            return f"no store has given a leader's beacon for {self._silence:g} s"
        return ""

    def _reason_without_stream(self, leader: LeaderStatus, seen: TakeoverObservation, now: float) -> str:
        """Return the reason to take over from a leader that reports, but does not stream from the primary, or ""."""
        is_changing = seen.claimed != self._claimed or leader.state == "between-epochs"
        if is_changing or not seen.production or seen.streams or self._may_be_elsewhere(leader, seen):
            self._claimed = seen.claimed
            self._idle = None
        elif self._idle is None:
            self._idle = now
        elif self._cut_off is not None and now - self._idle >= self._cut_off:
            return f"the primary is reachable and has had no stream for {self._cut_off:g} s"
        return ""

    def _note_beacon(self, leader: LeaderStatus, seen: TakeoverObservation, now: float) -> None:
        """Record when the beacon changes, and count the new ones that show another living primary."""
        if seen.streams:
            self._beats_elsewhere = 0
        beat = leader.epoch, leader.beat
        is_old_copy = bool(leader.spared) and self._beat is not None and beat < self._beat
        if beat == self._beat or is_old_copy:
            return
        if self._beat is not None and beat > self._beat and self._shows_another(leader, seen):
            self._beats_elsewhere += 1
            self._beats_needed = _BEATS_AFTER_PROMOTION if self._is_promoted(leader) else _BEATS_ELSEWHERE
        self._beat = beat
        self._changed = now

    def _may_be_elsewhere(self, leader: LeaderStatus, seen: TakeoverObservation) -> bool:
        """Decide whether the beacon leaves open that the leader streams from production, and ours is another server."""
        if seen.streams or leader.state == "waiting-for-primary" or self._contender.is_heir:
            return False
        if self._has_another_history:
            return True
        if self._is_promoted(leader):
            return shows_life(leader)
        last_answered = leader.commits.started if leader.commits else ""
        return last_answered != seen.started

    def _is_promoted(self, leader: LeaderStatus) -> bool:
        """Decide whether a promotion, and no recovery, has put our primary on a later timeline than the leader's."""
        return self._contender.timeline > leader.timeline and not self._contender.is_recovered

    def _shows_another(self, leader: LeaderStatus, seen: TakeoverObservation) -> bool:
        """Decide whether the beacon shows production alive on another server, while ours takes writes."""
        if not (seen.production and shows_life(leader)):
            return False
        theirs = start_of_primary(leader)  # an earlier build does not report it
        differs = theirs != seen.started if theirs else self._has_another_history
        return differs and self._may_be_elsewhere(leader, seen)

    @property
    def _has_another_history(self) -> bool:
        """Return whether the WAL shows that our primary is not the server that the log has followed."""
        return self._contender.new_part or self._contender.is_recovered
