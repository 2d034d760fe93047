"""Decides when the guard stands in for our standbys, with which connections, and when it leaves. Pure.

PostgreSQL counts connections, not names. With ``FIRST n`` it waits for the n connections whose names are listed first,
and among equal names for those in its lowest WAL sender places (replication/syncrep.c). The guard therefore takes the
first name that is behind, once for that name and once for each later one of ours. Standbys that are listed before it
are still waited for. A standby that is behind and keeps its place must be disconnected: it returns in a later place.

Times are monotonic seconds. They decide only when work goes on, never what a recovery reports.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Collection
from dataclasses import dataclass
from math import inf
from typing import Final, NamedTuple

from threefold.protect.primary.active_site import APPLICATION_NAME
from threefold.protect.primary.agent_links import WalSender
from threefold.protect.primary.commit_rules import our_standbys, parse_standby_names
from threefold.protect.production.standing import DescribedServer

RESUME_S: Final = 1.0  # replaces max_wait once it is decided that work goes on
_TROUBLE_S: Final = 1.5  # a longer wait or absence is no part of normal work
_IN_STEP_S: Final = 2.0  # a standby that confirms WAL within this time keeps up
# A slower standby keeps up too if it lags by at most half of max_wait, and at most this. It must do so for a further
# three times that lag.
_MAX_SLOW_S: Final = 15.0
# The shortest and the longest time for which the standbys must keep up before the guard leaves. The time doubles when
# they fail again within `_SOON_S`.
_CALM_S: Final = (3.0, 60.0)
_SOON_S: Final = 300.0
_MAX_WAITS: Final = 2000
_SENDERS_OF_SNAPSHOT: Final = 1
_STREAMS: Final = frozenset({"streaming", "stopping"})


@dataclass(frozen=True, slots=True)
class Reading:
    """The primary's answer to one poll of the guard: its waiting commits, its WAL position and its standbys.

    ``waiting`` identifies the commits that wait, the newest first. ``stored`` is the position of the DRaaS server's
    replication slot. ``max_senders`` is the setting max_wal_senders.
    """

    server: DescribedServer
    standby_names: str
    wal_end: int
    waiting: tuple[str, ...]
    senders: tuple[WalSender, ...] = ()
    stored: int = 0
    max_senders: int = 0

    @property
    def ours(self) -> tuple[str, ...]:
        """Return the names of Threefold's standbys that every commit waits for, in the order of the setting."""
        return our_standbys(self.standby_names)

    @property
    def free_senders(self) -> int:
        """Return how many more replication connections the primary would accept."""
        return max(self.max_senders - len(self.senders), 0)

    def reserves_wanted(self, held: int) -> int:
        """Return how many idle connections the guard should hold, of which it has ``held``.

        It wants one for each place that it may have to take. It takes no WAL sender that an absent standby or the next
        snapshot needs.
        """
        if not self.ours:
            return 0
        count, listed = parse_standby_names(self.standby_names) or (0, ())
        names = list(dict.fromkeys(listed))
        places = max(len(self.ours), count - names.index(self.ours[0]))
        absent = set(names) - {each.name for each in self.senders if not each.stands_in}
        available = max(self.free_senders - len(absent) - _SENDERS_OF_SNAPSHOT, 0)
        return min(places, held + available)

    def real(self, name: str) -> list[WalSender]:
        """Return the streaming connections of the standby ``name``, without those of a guard that stands in for it."""
        return [each for each in self.senders if each.name == name and each.state in _STREAMS and not each.stands_in]

    def released(self, name: str) -> int:
        """Return the LSN up to which the real standby ``name`` lets commits return, or 0 if it is not connected."""
        return max((each.written or 0 for each in self.real(name) if each.flushed), default=0)

    def has_stored(self, position: int) -> bool:
        """Decide whether no guard is connected, and each of our standbys has stored its data up to ``position``."""
        names = {APPLICATION_NAME, *self.ours}  # also if commits no longer wait for the DRaaS server
        if any(each.stands_in for each in self.senders):
            return False
        return all(self._has_flushed(name, position) for name in names)

    def _has_flushed(self, name: str, position: int) -> bool:
        """Decide whether a connection of the real standby ``name`` has reported ``position`` as flushed."""
        return any((each.flushed or 0) >= position for each in self.real(name))


@dataclass(frozen=True, slots=True)
class StandIn:
    """The standby connections that the guard needs to end the wait: ``count`` of them, all under ``name``.

    ``evict`` has the process ids of the WAL senders that are in their way, and have to be terminated.
    """

    name: str
    count: int
    evict: tuple[int, ...] = ()


class _Wait(NamedTuple):
    """The observation that, at the time ``at``, commits waited for WAL up to ``position``.

    ``commit`` identifies the newest of these commits.
    """

    at: float
    position: int
    commit: str


class Policy:
    """Decides from successive readings of the primary when the guard stands in, and when the standbys are back."""

    def __init__(self) -> None:
        self._waits: deque[_Wait] = deque()  # the waits that are not known to be confirmed
        self._connected: set[str] = set()  # our standbys at the last reading
        self._ends: deque[tuple[float, int]] = deque()  # the end of the WAL during the last `_MAX_SLOW_S`
        self._name = ""  # the standby name under which the guard stands in, if it does
        self._absent_since = self._in_step_since = self._slow_since = inf
        self._slow_s = _IN_STEP_S
        self._left_at = -inf
        self._calm_s = _CALM_S[0]
        self._doubted: Reading | None = None

    def observe(self, reading: Reading, now: float, limit_s: float) -> None:
        """Take in a reading of the primary: which commits wait, and whether our standbys keep up with the WAL.

        ``limit_s`` is the setting max_wait.
        """
        self._observe_waits(reading, now)
        self._ends.append((now, reading.wal_end))
        while len(self._ends) > 1 and now - self._ends[1][0] >= _MAX_SLOW_S:
            self._ends.popleft()
        absent = any(not reading.released(name) for name in reading.ours)
        self._absent_since = min(self._absent_since, now) if absent else inf
        self._slow_s = min(limit_s / 2, _MAX_SLOW_S)
        in_step = self._keep_up(reading, now - _IN_STEP_S)
        slow = self._keep_up(reading, now - self._slow_s)
        self._in_step_since = min(self._in_step_since, now) if in_step else inf
        self._slow_since = min(self._slow_since, now) if slow else inf

    def interrupted(self, now: float) -> None:
        """Reset what was observed, because the guard's session on the primary has ended.

        An earlier wait continues to count only if the next reading still shows its commit.
        """
        self.left(now)
        self._ends.clear()
        self._connected = {""}  # no standby has this name, so the next reading finds that a standby has left
        self._absent_since = self._in_step_since = self._slow_since = inf

    def _observe_waits(self, reading: Reading, now: float) -> None:
        """Update the list of waits: add the commits that wait now, and drop those that our standbys have confirmed.

        A wait counts until its position is confirmed, also if its client has given up: the next commit would wait too.
        """
        before = self._connected
        self._connected = {name for name in reading.ours if reading.released(name)}
        if before - self._connected:  # the last confirmation of a standby that has left is unknown
            self._waits = deque(each for each in self._waits if each.commit in reading.waiting)
        is_known = bool(self._waits) and self._waits[-1].position == reading.wal_end
        if reading.waiting and not is_known and len(self._waits) < _MAX_WAITS:
            self._waits.append(_Wait(now, reading.wal_end, reading.waiting[0]))
        confirmed = min((reading.released(name) for name in self._awaited(reading)), default=inf)
        while self._waits and self._waits[0].position <= confirmed:
            self._waits.popleft()

    def waited_s(self, now: float) -> float:
        """Return for how many seconds our standbys have left the oldest waiting commit unconfirmed."""
        return now - self._waits[0].at if self._waits else 0.0

    def has_trouble(self, now: float) -> bool:
        """Decide whether the guard acts or may have to act soon, so that it needs to know what the stores say."""
        if self._name:
            return True
        absent_s = now - self._absent_since
        return max(self.waited_s(now), absent_s) >= _TROUBLE_S

    def doubt(self, reading: Reading) -> None:
        """Stop trusting the standbys of this reading, after a person has asked to go on without them.

        From then on, a standby counts as back only with a new connection or newer WAL: an idle one proves nothing.
        """
        self._doubted = reading
        self._in_step_since = inf
        self._slow_since = inf

    def is_protected_again(self, now: float) -> bool:
        """Decide whether our standbys have kept up with the WAL for long enough that the guard can leave."""
        were_in_step = now - self._in_step_since >= self._calm_s
        were_slow_but_steady = now - self._slow_since >= self._calm_s + 3 * self._slow_s
        return were_in_step or were_slow_but_steady

    def wanted(self, reading: Reading, now: float, limit_s: float, own: Collection[int]) -> StandIn | None:
        """Return the standby connections with which the guard has to stand in now, or None if it need not stand in.

        The guard begins when a commit has waited for ``limit_s``. ``own`` has the process ids of the connections that
        it already has.

        For example, with ``FIRST 2 (threefold, threefold_files)`` and the DRaaS server behind, the guard needs two
        connections named ``threefold``. If only the files agent is behind, it needs one named ``threefold_files``.
        """
        name = self._name_to_take(reading, now, limit_s)
        if not name:
            return None
        covered = reading.ours[reading.ours.index(name) :]
        count, listed = parse_standby_names(reading.standby_names) or (0, ())
        in_the_way = tuple(
            each.pid
            for each in reading.senders
            if each.name in covered and each.sync_state == "sync" and each.pid not in own and self._lags(each)
        )
        if not in_the_way or name != self._name:
            return StandIn(name, len(covered))
        places = count - list(dict.fromkeys(listed)).index(name)  # includes the places of later foreign standbys
        if len(own) < places:  # the guard connects first, so that an evicted standby returns in a later place
            return StandIn(name, places)
        return StandIn(name, places, in_the_way)

    def _name_to_take(self, reading: Reading, now: float, limit_s: float) -> str:
        """Return the first of our standbys that has held a commit up for ``limit_s``.

        Without one, the guard keeps the name under which it stands in. The result is "" if it has none.
        """
        if reading.waiting and self._waits and self.waited_s(now) >= limit_s:
            for name in reading.ours:
                if reading.released(name) < self._waits[0].position:
                    return name
        return self._name if self._name in reading.ours else ""

    def stands_in(self, name: str, now: float) -> None:
        """Record that the guard confirms commits under the standby name ``name``.

        If it has left only a short time ago, the standbys must keep up for twice as long before it leaves again.
        """
        if not self._name:
            shortest_s, longest_s = _CALM_S
            soon = now - self._left_at < _SOON_S
            self._calm_s = min(2 * self._calm_s, longest_s) if soon else shortest_s
            self._in_step_since = self._slow_since = inf
        self._name = name

    def left(self, now: float) -> None:
        """Record that the guard has stopped standing in, if it did."""
        if self._name:
            self._name = ""
            self._left_at = now

    def _awaited(self, reading: Reading) -> tuple[str, ...]:
        """Return those of our standbys that commits still wait for.

        While the guard stands in, these are only the standbys that are listed before its name.
        """
        ours = reading.ours
        return ours[: ours.index(self._name)] if self._name in ours else ours

    def _lags(self, sender: WalSender) -> bool:
        """Decide whether a standby's connection lacks WAL that already existed at the previous reading."""
        previous = max(len(self._ends) - 2, 0)
        _, previous_end = self._ends[previous]
        return (sender.written or 0) < previous_end

    def _keep_up(self, reading: Reading, since: float) -> bool:
        """Decide whether all our standbys have confirmed the WAL that existed at the time ``since``."""
        _, oldest_end = self._ends[0]
        end = next((position for at, position in reversed(self._ends) if at <= since), oldest_end)
        return all(reading.released(name) >= end and not self._is_doubted(reading, name) for name in reading.ours)

    def _is_doubted(self, reading: Reading, name: str) -> bool:
        """Decide whether a standby has shown no progress since `doubt`: the same connection, and no newer WAL."""
        before = self._doubted
        if before is None or reading.released(name) > before.released(name):
            return False
        return bool({each.pid for each in before.real(name)} & {each.pid for each in reading.real(name)})
