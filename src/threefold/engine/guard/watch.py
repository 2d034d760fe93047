"""The guard's loop: it watches the primary's commits, and confirms them when our standbys have not for too long.

The order of the steps keeps a recovery truthful:

1. The stores have recorded that the wait has a limit, and the primary is not known to be deposed (standing.py).
2. The guard connects as a standby, and waits until the primary shows that connection. It confirms nothing yet.
3. It stores the period in its folder, and hands it to the recorder, which declares it and sends the alert.
4. It confirms.

A period lasts while one of its connections exists. So a process that finds a declared period, and afterwards sees no
such connection, may end that period as soon as the real standbys have reached the WAL's end (records.py). When the
guard dies, commits wait again: its fault never weakens the protection.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from math import inf
from typing import Final, Protocol

from threefold.engine.guard.folder import GoingOn, GuardFolder, Period
from threefold.engine.guard.policy import RESUME_S, Policy, Reading, StandIn
from threefold.engine.guard.standing import Standing
from threefold.engine.health.active_site import APPLICATION_NAME, GUARD_SESSION, HELD_GUARD_SESSION
from threefold.kernel.clock import Clock
from threefold.kernel.errors import ThreefoldError, Unavailable
from threefold.kernel.report import Level, Report
from threefold.storage.quorum.period_keys import period_key

_CALM_POLL_S: Final = 1.0
_BUSY_POLL_S: Final = 0.25
_VISIBLE_POLL_S: Final = 0.02
_VISIBLE_POLLS: Final = 100
_NEWS_WAIT_S: Final = 2.5  # for the recorder's first attempt to read the stores, beyond the limit
_LOOK_AGAIN_S: Final = 10.0
_UNREACHABLE_S: Final = 5.0  # a primary that is away for this long may have been replaced


class Link(Protocol):
    """A connection as a standby (primary.py)."""

    name: str
    pid: int

    @property
    def lives(self) -> bool: ...
    def confirm(self) -> None: ...
    async def close(self) -> None: ...


class Primary(Protocol):
    """A session on the primary (primary.py)."""

    async def read(self) -> Reading: ...
    async def rename(self, name: str) -> None: ...
    async def evict(self, pid: int) -> None: ...
    async def stand_in(self, name: str) -> Link: ...
    async def aclose(self) -> None: ...


@dataclass(frozen=True, slots=True)
class Order:
    """What the recorder has to do. ``periods``: to declare, and to end. ``refusal``: why commits keep waiting."""

    periods: tuple[Period, ...] = ()
    confirms: bool = False
    refusal: str = ""


class Recorder(Protocol):
    """The guard's access to the stores and to the receivers of alerts. It works only while it has an order."""

    @property
    def news(self) -> Standing | None:
        """What the stores have said since this work began."""
        ...

    @property
    def has_tried(self) -> bool:
        """Whether an attempt to read the stores has ended since this work began."""
        ...

    @property
    def ended(self) -> frozenset[str]:
        """The keys of the periods whose end the stores have."""
        ...

    def set_order(self, order: Order | None) -> None: ...


class Guard:
    """``limit_s``: [system] max_wait; infinite for "forever". ``connect`` opens a session at a site's address."""

    def __init__(
        self,
        connect: Callable[[str], Awaitable[Primary]],
        recorder: Recorder,
        folder: GuardFolder,
        clock: Clock,
        report: Report,
    ) -> None:
        self.limit_s = inf
        self.address = ""  # of the primary, until a switch names another
        self._connect = connect
        self._recorder = recorder
        self._folder = folder
        self._clock = clock
        self._report = report
        self._primary: Primary | None = None
        self._address = ""  # of that session
        self._connected_at = 0.0
        self._deposed = ""  # why the server of that session must not confirm commits
        self._links: list[Link] = []
        self._policy = Policy()
        self._standing = self._stored = folder.standing() or Standing()
        self._periods = folder.periods()
        self._going_on: GoingOn = ""
        self._verified = False  # the stores were read since that session began
        self._answered_at = clock.monotonic()
        self._logged: dict[str, str] = {}

    @property
    def is_needed(self) -> bool:
        """Whether it has a limit to keep, a decision to carry out, or a period to end."""
        return self.limit_s < inf or bool(self._going_on or self._periods)

    async def step(self) -> float:
        """Look at the primary once, and act. Returns the seconds until the next step."""
        self._learn()
        refusal, trouble = "", False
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
            trouble = self._clock.monotonic() - self._answered_at > _UNREACHABLE_S
        unrecorded = self.limit_s < inf and not (self._standing.allowed and self._verified)
        needed = trouble or unrecorded or bool(self._periods)
        self._recorder.set_order(Order(tuple(self._periods), bool(self._links), refusal) if needed else None)
        self._folder.show_life(going_on=bool(self._going_on))
        is_busy = self._links or (self._primary and not refusal and self._policy.waited_s(self._clock.monotonic()))
        return _BUSY_POLL_S if is_busy else _CALM_POLL_S

    async def disconnect(self) -> None:
        """Close all connections. Commits then wait for the real standbys again."""
        if self._links:
            self._report("the guard no longer confirms commits", level="warning")
        await self._leave()
        self._policy.interrupted(self._clock.monotonic())
        primary, self._primary = self._primary, None
        if primary is not None:
            await primary.aclose()

    def _learn(self) -> None:
        """Take over what the recorder and the DRaaS server have read in the stores."""
        if (stored := self._folder.standing()) is not None and stored != self._stored:
            self._standing, self._stored = self._standing.updated(stored), stored
        elif (news := self._recorder.news) is not None:
            self._standing, self._verified = self._standing.updated(news), True
        if self.limit_s == inf and self._standing.allowed:  # the DRaaS server withdraws the record of the limit
            self._standing = replace(self._standing, allowed=False)
            self._save(lambda: self._folder.learn(self._standing))
        if ended := [each for each in self._periods if each.key in self._recorder.ended]:
            self._periods = [each for each in self._periods if each not in ended]
            self._save(lambda: self._folder.keep_periods(self._periods))
            self._report("the unprotected period has ended", since=ended[0].at)

    async def _guard(self) -> str:
        """Returns why commits wait beyond the limit; "" if they do not."""
        primary = await self._session()
        reading, now = await primary.read(), self._clock.monotonic()
        self._answered_at, self._deposed = now, self._standing.deposed(reading.system, reading.timeline)
        self._log_once("deposed", "the guard is held back", self._deposed, "threefold status")
        self._follow_decision(reading)
        self._policy.observe(reading, now, self.limit_s)
        if self._going_on and self._policy.is_protected_again(now):
            await self._return_to_protection()
        await self._drop_ended_links()
        refusal = self._standing.refusal(reading.system, reading.timeline, asked=self._going_on == "asked")
        if refusal and self.limit_s == inf and not self._deposed:
            refusal = 'max_wait is now "forever"'
        limit_s = RESUME_S if self._going_on else self.limit_s
        limit_s += 0.0 if self._links or self._recorder.has_tried else _NEWS_WAIT_S
        wanted = self._policy.wanted(reading, now, limit_s, [each.pid for each in self._links])
        if wanted is None or refusal:
            await self._leave()
        else:
            refusal = await self._try_to_stand_in(primary, reading, wanted)
        await primary.rename(HELD_GUARD_SESSION if refusal else GUARD_SESSION)
        refusal = refusal if wanted else ""
        self._log_once("refusal", "commits wait, and the guard does not end that", refusal, "threefold status", "error")
        return refusal

    async def _session(self) -> Primary:
        address, now = self._standing.dsn or self.address, self._clock.monotonic()
        if self._address != address or (self._deposed and now - self._connected_at > _LOOK_AGAIN_S):
            await self.disconnect()  # another of the address's hosts may be the primary now
        if self._primary is None:
            self._primary = await self._connect(address)
            self._address, self._connected_at = address, now
            self._verified = False  # a DRaaS server that saw no guard may have withdrawn the limit
            self._going_on = "" if self._folder.going_on(self._clock.now()) else self._going_on  # it is noticed anew
        return self._primary

    async def _try_to_stand_in(self, primary: Primary, reading: Reading, wanted: StandIn) -> str:
        """Returns why it has failed, or ""."""
        earlier = list(self._links)
        try:
            await self._stand_in(primary, reading, wanted)
        except ThreefoldError as error:
            await self._close([each for each in self._links if each not in earlier])  # no period covers them
            return f"the guard cannot take a standby's place: {error.message}"
        return ""

    def _follow_decision(self, reading: Reading) -> None:
        """Notice `threefold guard --now`, and a period that a restart of the guard or the primary has interrupted."""
        going_on = self._folder.going_on(self._clock.now())
        if going_on and self._going_on not in {going_on, "asked"}:
            self._going_on = going_on
            if going_on == "asked":
                self._policy.doubt(reading)

    async def _return_to_protection(self) -> None:
        await self._leave()
        self._going_on = ""
        self._save(lambda: self._folder.set_going_on(""))
        self._report("commits wait for the stores again")

    async def _stand_in(self, primary: Primary, reading: Reading, wanted: StandIn) -> None:
        """Old connections are closed after new ones exist, so that the period has no gap."""
        count = sum(each.name == wanted.name for each in self._links)
        for pid in wanted.evict:
            await primary.evict(pid)
        earlier = list(self._links)
        for _ in range(max(wanted.count - count, len(wanted.evict))):
            self._links.append(await primary.stand_in(wanted.name))
        if new := self._links[len(earlier) :]:
            shown = await self._until_shown(primary, new)
            self._learn()
            if self._standing.deposed(reading.system, reading.timeline):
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
        """Whether PostgreSQL does not count this connection, and enough others exist."""
        counted = {each.pid for each in reading.senders if each.sync_state in {"sync", "quorum"}}
        others = [each for each in self._links if each is not link and each.name == wanted.name and each.pid in counted]
        return len(others) >= wanted.count and (link.name != wanted.name or link.pid not in counted)

    async def _until_shown(self, primary: Primary, links: Sequence[Link]) -> set[int]:
        """Wait until the primary shows these connections as a guard's. Returns all that it shows."""
        for _ in range(_VISIBLE_POLLS):
            shown = {each.pid for each in (await primary.read()).senders if each.stands_in}
            if all(each.pid in shown for each in links):
                return shown
            await self._clock.sleep(_VISIBLE_POLL_S)
        raise Unavailable("the primary does not show the guard's connection", hint="name it without a pooler in dsn")

    def _begin_period(self, reading: Reading, name: str) -> None:
        start = min(position for position in (reading.stored, reading.released(name), reading.wal_end) if position)
        key = period_key(reading.system, reading.timeline, start, self._clock.new_id()[:8])
        standby = "the DRaaS server" if name == APPLICATION_NAME else f"the files agent {name}"
        cause = f"{standby} {'did not confirm commits' if reading.real(name) else 'is not connected'}"
        self._periods.append(Period(key, self._clock.now().isoformat(timespec="seconds"), cause))
        self._going_on = self._going_on or "limit"
        self._save(lambda: self._folder.keep_periods(self._periods))
        if self._going_on == "limit" and not self._folder.going_on(self._clock.now()):
            self._save(lambda: self._folder.set_going_on("limit"))
        self._recorder.set_order(Order(tuple(self._periods), confirms=True))
        self._report("work goes on unprotected", level="error", cause=cause, hint="threefold status")

    async def _drop_ended_links(self) -> None:
        await self._close([each for each in self._links if not each.lives])

    async def _leave(self) -> None:
        await self._close(self._links)
        self._policy.left(self._clock.monotonic())

    async def _close(self, links: Sequence[Link]) -> None:
        closing, self._links = list(links), [each for each in self._links if each not in links]
        for link in closing:
            with suppress(ThreefoldError):
                await link.close()

    def _save(self, write: Callable[[], object]) -> None:
        """A full disk must not stop the business. The recorded limit still makes a recovery warn."""
        try:
            write()
        except OSError as error:
            self._log_once("folder", f"cannot write to {self._folder.path}", error.strerror or "", level="error")

    def _log_once(self, topic: str, event: str, reason: str, hint: str = "", level: Level = "warning") -> None:
        if reason and reason != self._logged.get(topic):
            self._report(event, level=level, reason=reason, hint=hint)
        self._logged[topic] = reason
