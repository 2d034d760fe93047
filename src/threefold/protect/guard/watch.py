"""The guard's loop: it watches the primary's commits, and confirms them when our standbys have not for too long.

The order of the steps keeps a recovery truthful:

1. The stores have recorded that the wait has a limit, and the primary is not known to be deposed (knowledge.py).
2. The guard connects as a standby, and waits until the primary shows that connection. It confirms nothing yet.
3. It stores the period in its folder, and hands it to the recorder, which declares it and sends the alert.
4. It confirms.

A period lasts while one of its connections exists. So a process that finds a declared period, and afterwards sees no
such connection, may end that period as soon as the real standbys have reached the WAL's end (records.py). When the
guard dies, commits wait again: its fault never weakens the protection.

What keeps the DRaaS server from logging in would also keep the guard out. So while all is well, it opens its
connections in advance. These *reserves* are idle until step 2 needs them (guard_session.py).
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from math import inf
from typing import Final, Protocol

from threefold.kernel.clock import Clock
from threefold.kernel.errors import ThreefoldError, Unavailable
from threefold.kernel.report import Level, Report
from threefold.postgres.login_refusal import is_refusal
from threefold.protect.guard.folder import GoingOn, GuardFolder, Period
from threefold.protect.guard.knowledge import Knowledge
from threefold.protect.guard.policy import RESUME_S, Policy, Reading, StandIn
from threefold.protect.primary.active_site import (
    APPLICATION_NAME,
    GUARD_SESSION,
    HELD_GUARD_SESSION,
    UNABLE_GUARD_SESSION,
)
from threefold.protect.production.standing import DescribedServer, ProductionRole
from threefold.storage.quorum.period_keys import period_key

_CALM_POLL_S: Final = 1.0
_BUSY_POLL_S: Final = 0.25
_VISIBLE_POLL_S: Final = 0.02
_VISIBLE_POLLS: Final = 100
_NEWS_WAIT_S: Final = 2.5  # extends the limit until the recorder has tried to read the stores once
_FIRST_NEWS_WAIT_S: Final = 20.0  # the same for a new session on the primary
_LOOK_AGAIN_S: Final = 10.0
_NEXT_RESERVE_S: Final = 30.0  # after a failed attempt; each refused login is a line in the server's log
_UNREACHABLE_S: Final = 5.0  # a primary that is away for this long may have been replaced


class Link(Protocol):
    """A connection on which the guard acts as a standby. `StandInLink` in guard_session.py implements it."""

    name: str
    pid: int

    @property
    def lives(self) -> bool:
        """Return whether the connection still receives WAL."""

    def confirm(self) -> None:
        """Confirm all received WAL from now on, which releases the waiting commits."""

    async def close(self) -> None:
        """Close the connection, so that the guard stops standing in for this standby."""


class Primary(Protocol):
    """The guard's session on the primary. `GuardSession` in guard_session.py implements it."""

    @property
    def reserves(self) -> int:
        """Return how many idle connections the session holds for `stand_in`."""

    async def hold(self, count: int) -> None:
        """Close the reserves beyond ``count``, or open one more if they are fewer."""

    async def read(self) -> Reading:
        """Ask the primary which commits wait, where its WAL ends, and how far each standby has confirmed."""

    async def rename(self, name: str) -> None:
        """Set the session's application_name, by which other processes see whether the guard would end a wait."""

    async def evict(self, pid: int) -> None:
        """Terminate the WAL sender ``pid``, so that a connection of the guard can take its place."""

    async def stand_in(self, name: str) -> Link:
        """Connect as the standby ``name``, with a reserve if the login fails. The connection confirms nothing yet."""

    async def aclose(self) -> None:
        """Close the guard's SQL connection to the primary, and its reserves."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Order:
    """The guard's instruction to its recorder.

    The recorder declares the ``periods``, and later ends them. ``confirms`` says whether the guard stands in now.
    ``refusal`` says why commits keep waiting beyond the limit. With ``is_copy``, the recorder only reads, because
    the periods of a copy are not production's.
    """

    periods: tuple[Period, ...] = ()
    confirms: bool = False
    refusal: str = ""
    is_copy: bool = False
    waited_s: float = 0.0  # for how long commits had waited when the newest period began
    is_deposed: bool = False  # the primary must confirm nothing, so the alert offers no way to end the wait
    is_unable: bool = False  # the guard gets no connection, so `threefold guard --now` would fail too
    refused_login: str = ""  # why the primary refuses the guard's session; whether commits wait is then unknown
    server: DescribedServer | None = None  # as last read, so that the recorder recognises its successor immediately


class Recorder(Protocol):
    """The guard's access to the stores and to the receivers of alerts. It works only while it has an order."""

    @property
    def news(self) -> Knowledge | None:
        """Return what the stores have said since the recorder began its current work, or None if nothing yet."""
        ...

    @property
    def has_tried(self) -> bool:
        """Return whether an attempt to read the stores has ended since the recorder began its current work."""
        ...

    @property
    def ended(self) -> frozenset[str]:
        """Return the keys of the periods whose end the stores have."""
        ...

    def set_order(self, order: Order | None) -> None:
        """Tell the recorder what to declare and report from now on. None ends its work."""


class Guard:
    """Watches the primary's commits, one `step` at a time, and stands in for our standbys after the limit.

    ``limit_s`` is [system] max_wait, and infinite for "forever". ``connect`` opens a session at a site's address.
    """

    def __init__(
        self,
        connect: Callable[[str], Awaitable[Primary]],
        recorder: Recorder,
        folder: GuardFolder,
        clock: Clock,
        report: Report,
    ) -> None:
        """Load the guard's saved state from ``folder``. The guard starts with no limit and no connection."""
        self.limit_s = inf
        self.address = ""  # the primary's DSN, which applies until a switch names another
        self._connect = connect
        self._recorder = recorder
        self._folder = folder
        self._clock = clock
        self._report = report
        self._primary: Primary | None = None
        self._address = ""  # the DSN with which that session was opened
        self._connected_at = 0.0
        self._deposed = ""  # why the server of that session must not confirm commits
        self._server: DescribedServer | None = None
        self._is_copy = folder.role() is ProductionRole.COPY
        self._links: list[Link] = []
        self._policy = Policy()
        self._knowledge = self._stored = folder.knowledge() or Knowledge()
        self._periods = folder.periods()
        self._going_on: GoingOn = ""
        self._verified = False  # the stores were read since that session began
        self._answered_at = clock.monotonic()
        self._waited_s = 0.0
        self._next_reserve_at = -inf
        self._is_login_refused = False  # the last attempt to open a reserve has shown that
        self._is_unable = False
        self._logged: dict[str, str] = {}

    @property
    def is_needed(self) -> bool:
        """Return whether the guard has to keep running: for a limit, a decision to go on, or a period to end."""
        return self.limit_s < inf or bool(self._going_on or self._periods)

    async def step(self) -> float:
        """Poll the primary once, stand in or leave as needed, and return the seconds until the next step."""
        self._learn()
        refusal, refused_login, trouble = "", "", False
        try:
            if self.limit_s < inf or self._going_on or self._folder.going_on(self._clock.now()):
                refusal = await self._guard()
                trouble = self._policy.has_trouble(self._clock.monotonic()) or bool(self._deposed)
            else:
                await self.disconnect()
            self._log_once("primary", "", "")
        except ThreefoldError as error:
            await self.disconnect()
            self._log_once("primary", "cannot watch the primary", error.message, error.hint)
            refused_login = error.message if is_refusal(error) else ""
            trouble = self._clock.monotonic() - self._answered_at > _UNREACHABLE_S
        unrecorded = self.limit_s < inf and not (self._knowledge.allowed and self._verified)
        needed = trouble or unrecorded or bool(self._periods)
        order = Order(
            periods=tuple(self._periods),
            confirms=bool(self._links),
            refusal=refusal,
            is_copy=self._is_copy,
            waited_s=self._waited_s,
            is_deposed=bool(self._deposed),
            is_unable=self._is_unable,
            refused_login=refused_login,
            server=self._server,
        )
        self._recorder.set_order(order if needed else None)
        self._folder.show_life(going_on=bool(self._going_on))
        is_busy = self._links or (self._primary and not refusal and self._policy.waited_s(self._clock.monotonic()))
        return _BUSY_POLL_S if is_busy else _CALM_POLL_S

    async def disconnect(self) -> None:
        """Close the guard's session and its standby connections. Commits then wait for the real standbys again."""
        if self._links:
            self._report("the guard no longer confirms saves", level="warning")
        await self._leave()
        self._policy.interrupted(self._clock.monotonic())
        primary, self._primary = self._primary, None
        if primary is not None:
            await primary.aclose()

    def _learn(self) -> None:
        """Take in what the recorder and the DRaaS server have read in the stores, and drop ended periods."""
        if (stored := self._folder.knowledge()) is not None and stored != self._stored:
            self._knowledge, self._stored = self._knowledge.updated(stored), stored
        elif (news := self._recorder.news) is not None:
            self._knowledge, self._verified = self._knowledge.updated(news), True
        if self.limit_s == inf and self._knowledge.allowed:  # the DRaaS server withdraws the record of the limit
            self._knowledge = replace(self._knowledge, allowed=False)
            self._save(lambda: self._folder.learn(self._knowledge))
        if ended := [each for each in self._periods if each.key in self._recorder.ended]:
            self._periods = [each for each in self._periods if each not in ended]
            self._save(lambda: self._folder.keep_periods(self._periods))
            self._report("the unprotected period has ended", since=ended[0].at)

    async def _guard(self) -> str:
        """Read the primary's state, and begin, continue or end standing in for our standbys.

        Returns why commits wait beyond the limit although the guard is wanted, or "" if they do not.
        """
        primary = await self._session()
        reading, now = await primary.read(), self._clock.monotonic()
        self._answered_at, self._deposed = now, self._knowledge.deposed(reading.server)
        self._server = reading.server
        self._is_copy = self._knowledge.judged_as(reading.server).met_production
        self._log_once("deposed", "the guard is held back", self._deposed, "threefold status")
        self._follow_decision(reading)
        self._policy.observe(reading, now, self.limit_s)
        if self._going_on and self._policy.is_protected_again(now):
            await self._return_to_protection()
        await self._drop_ended_links()
        refusal = self._knowledge.refusal(reading.server, asked=self._going_on == "asked")
        if refusal and self.limit_s == inf and not self._deposed:
            refusal = 'max_wait is now "forever"'
        limit_s = RESUME_S if self._going_on else self.limit_s
        limit_s += self._wait_for_news_s(now)
        wanted = self._policy.wanted(reading, now, limit_s, [each.pid for each in self._links])
        failure = ""
        if wanted is None or refusal:
            await self._leave()
            await self._hold_reserves(primary, reading, now)
        else:
            failure = await self._try_to_stand_in(primary, reading, wanted)
            await primary.hold(primary.reserves)  # keeps them alive

        self._is_unable = bool(failure) or (not self._links and self._lacks_connections(primary, reading))
        if self._is_unable and not self._deposed:
            await primary.rename(UNABLE_GUARD_SESSION)
        else:
            await primary.rename(HELD_GUARD_SESSION if refusal else GUARD_SESSION)
        refusal = (refusal or failure) if wanted else ""
        self._log_once("refusal", "saves wait, and the guard does not end that", refusal, "threefold status", "error")
        return refusal

    async def _hold_reserves(self, primary: Primary, reading: Reading, now: float) -> None:
        """Open a missing reserve, and close those that are not needed. A failure is only logged."""
        count = 0 if self._deposed else reading.reserves_wanted(primary.reserves)
        if now < self._next_reserve_at:
            count = min(count, primary.reserves)
        opens_one = count > primary.reserves
        try:
            await primary.hold(count)
        except ThreefoldError as error:
            self._next_reserve_at = now + _NEXT_RESERVE_S
            self._is_login_refused = is_refusal(error)
            self._log_once("reserve", "cannot hold a connection in reserve", error.message, error.hint)
            return
        if opens_one:
            self._is_login_refused = False
            self._log_once("reserve", "", "")

    def _lacks_connections(self, primary: Primary, reading: Reading) -> bool:
        """Predict whether the guard would get too few connections to stand in for all our standbys."""
        new = 0 if self._is_login_refused else reading.free_senders
        return primary.reserves + new < len(reading.ours)

    def _wait_for_news_s(self, now: float) -> float:
        """Return how much longer commits wait because the recorder has not tried to read the stores yet.

        A primary that has just booted may have been replaced meanwhile, and the recorder starts slowly then.
        """
        if self._links or self._recorder.has_tried:
            return 0.0
        is_new_session = not self._verified and now - self._connected_at < _FIRST_NEWS_WAIT_S
        return _FIRST_NEWS_WAIT_S if is_new_session else _NEWS_WAIT_S

    async def _session(self) -> Primary:
        """Return the session on the primary, and connect again if there is none or the primary may have changed."""
        address, now = self._knowledge.dsn or self.address, self._clock.monotonic()
        if self._address != address or (self._deposed and now - self._connected_at > _LOOK_AGAIN_S):
            await self.disconnect()  # another of the address's hosts may be the primary now
        if self._primary is None:
            self._primary = await self._connect(address)
            self._address, self._connected_at = address, now
            self._next_reserve_at, self._is_login_refused = -inf, False
            self._verified = False  # a DRaaS server that saw no guard may have withdrawn the limit
            # Forget a decision that is also in the folder, so that `_follow_decision` applies it to the new session.
            self._going_on = "" if self._folder.going_on(self._clock.now()) else self._going_on
        return self._primary

    async def _try_to_stand_in(self, primary: Primary, reading: Reading, wanted: StandIn) -> str:
        """Stand in with the ``wanted`` connections, and return why that has failed, or "" if it has not."""
        earlier = list(self._links)
        try:
            await self._stand_in(primary, reading, wanted)
        except ThreefoldError as error:
            await self._close([each for each in self._links if each not in earlier])  # no period covers them
            return f"the service that limits the wait cannot take a standby's place: {error.message}"
        return ""

    def _follow_decision(self, reading: Reading) -> None:
        """Pick up a saved decision to go on without protection.

        It comes from `threefold guard --now`, or from a period that a restart of the guard or the primary has
        interrupted.
        """
        going_on = self._folder.going_on(self._clock.now())
        if going_on and self._going_on not in {going_on, "asked"}:
            self._going_on = going_on
            if going_on == "asked":
                self._policy.doubt(reading)

    async def _return_to_protection(self) -> None:
        """Stop standing in and delete the decision to go on, so that commits wait for the stores again."""
        await self._leave()
        self._going_on = ""
        self._save(lambda: self._folder.set_going_on(""))
        self._report("saves wait for the stores again")

    async def _stand_in(self, primary: Primary, reading: Reading, wanted: StandIn) -> None:
        """Let waiting commits return unprotected, by posing as a synchronous standby that confirms WAL unstored.

        Ends the connections in ``wanted.evict``, opens the missing ones under the name ``wanted.name``, and records the
        start of an unprotected period if none is running. Confirms nothing if the primary turns out to be deposed.
        Spare connections are closed in a later call, so that the period has no gap.
        """
        count = sum(each.name == wanted.name for each in self._links)
        for pid in wanted.evict:
            await primary.evict(pid)
        earlier = list(self._links)
        for _ in range(wanted.count - count):
            self._links.append(await primary.stand_in(wanted.name))
        with suppress(ThreefoldError):  # these only keep the evicted standbys from returning to their places
            for _ in range(len(wanted.evict) - (len(self._links) - len(earlier))):
                self._links.append(await primary.stand_in(wanted.name))
        if new := self._links[len(earlier) :]:
            shown = await self._until_shown(primary, new)
            self._learn()
            if self._knowledge.deposed(reading.server):
                await self._leave()
                return
            if not any(each.pid in shown for each in earlier):
                self._begin_period(reading, wanted.name)
        self._policy.stands_in(wanted.name, self._clock.monotonic())
        for link in self._links:
            link.confirm()
        if not new:
            await self._close([each for each in self._links if self._is_spare(each, reading, wanted)])

    def _is_spare(self, link: Link, reading: Reading, wanted: StandIn) -> bool:
        """Decide whether one of the guard's connections can be closed, because enough others count in its place."""
        counted = {each.pid for each in reading.senders if each.sync_state in {"sync", "quorum"}}
        others = [each for each in self._links if each is not link and each.name == wanted.name and each.pid in counted]
        return len(others) >= wanted.count and (link.name != wanted.name or link.pid not in counted)

    async def _until_shown(self, primary: Primary, links: Sequence[Link]) -> set[int]:
        """Wait until pg_stat_replication shows these connections as a guard's, and return the pids of all such.

        Raises Unavailable if they do not appear within about two seconds.
        """
        for _ in range(_VISIBLE_POLLS):
            shown = {each.pid for each in (await primary.read()).senders if each.stands_in}
            if all(each.pid in shown for each in links):
                return shown
            await self._clock.sleep(_VISIBLE_POLL_S)
        raise Unavailable("the primary does not show its connection", hint="name it without a pooler in dsn")

    def _begin_period(self, reading: Reading, name: str) -> None:
        """Record the start of an unprotected period: save it in the folder, pass it to the recorder, and log it.

        ``name`` is the standby for which the guard stands in.
        """
        start = min(position for position in (reading.stored, reading.released(name), reading.wal_end) if position)
        key = period_key(reading.server.system, reading.server.timeline, start, self._clock.new_id()[:8])
        standby = "the protection service" if name == APPLICATION_NAME else f"the files agent {name}"
        cause = f"{standby} {'did not confirm saves' if reading.real(name) else 'is not connected'}"
        self._periods.append(Period(key, self._clock.now().isoformat(timespec="seconds"), cause))
        self._waited_s = self._policy.waited_s(self._clock.monotonic())
        self._going_on = self._going_on or "limit"
        self._save(lambda: self._folder.keep_periods(self._periods))
        if self._going_on == "limit" and not self._folder.going_on(self._clock.now()):
            self._save(lambda: self._folder.set_going_on("limit"))
        self._recorder.set_order(
            Order(periods=tuple(self._periods), confirms=True, is_copy=self._is_copy, waited_s=self._waited_s)
        )
        self._report("work goes on unprotected", level="error", cause=cause, hint="threefold status")

    async def _drop_ended_links(self) -> None:
        """Close and forget the guard's standby connections whose stream has ended."""
        await self._close([each for each in self._links if not each.lives])

    async def _leave(self) -> None:
        """Stop standing in: close all of the guard's standby connections, but keep its session."""
        await self._close(self._links)
        self._policy.left(self._clock.monotonic())

    async def _close(self, links: Sequence[Link]) -> None:
        """Close these standby connections of the guard and forget them. Errors are ignored."""
        closing, self._links = list(links), [each for each in self._links if each not in links]
        for link in closing:
            with suppress(ThreefoldError):
                await link.close()

    def _save(self, write: Callable[[], object]) -> None:
        """Run a write to the guard's folder, and only log a failure.

        A full disk must not stop the application. The limit that the stores have recorded still makes a recovery warn.
        """
        try:
            write()
        except OSError as error:
            self._log_once("folder", f"cannot write to {self._folder.path}", error.strerror or "", level="error")

    def _log_once(self, topic: str, event: str, reason: str, hint: str = "", level: Level = "warning") -> None:
        """Log ``event`` if ``reason`` differs from the last one of this ``topic``. An empty reason resets the topic."""
        if reason and reason != self._logged.get(topic):
            self._report(event, level=level, reason=reason, hint=hint)
        self._logged[topic] = reason
