"""The DRaaS server process behind `threefold protect`.

The loop reads which site is active and leads the log for that site's primary (leader_loop.py). A switch to another site
fences this server; the loop then continues and leads for the new site as soon as that site serves. The server keeps no
state on disk, a spool aside. It ends when it is stopped, when another DRaaS server fences it, or when it would be
unsafe to continue.

`SitePoll` decides how often the active site is read. Stores send no notifications, and providers bill each read. So the
interval is short only for a limited time after a sign of a switch. It affects how soon the new site confirms commits,
never safety (candidacy.py).

While no switch is under way, most reads only ask whether a new one was ordered (`last_switch`).
"""

from __future__ import annotations

import asyncio
from math import inf
from typing import Final

from threefold.kernel.errors import Fenced, Refused, Unavailable
from threefold.kernel.process.tasks import cancel_and_wait, first_to_end
from threefold.protect.leader.election import TakeoverTimeouts
from threefold.protect.leader.leader_context import LeaderContext
from threefold.protect.leader.leader_loop import LeaderLoop
from threefold.protect.leader.primary_connector import RECONNECT_S
from threefold.protect.leader.read_ahead import ReadAhead
from threefold.protect.primary.active_site import ActiveSite, PrimaryAddress, ReadActiveSite, SiteChangedError
from threefold.protect.reports import leader_beacon
from threefold.storage.quorum.driver import Driver
from threefold.storage.quorum.store_status import read_store_statuses

STREAMING_S: Final = 2.0  # the interval while this server has its primary
IDLE_S: Final = 0.5  # the interval while it has none
_IDLE_LEADER_S: Final = 600.0  # the interval of an idle leader, which a switch wakes (protect/reports/wake_up.py)
# The interval after the primary was lost, and for how long it applies: enough for the failure detector's defaults.
_PRIMARY_LOST_S: Final = 0.1
_PRIMARY_LOST_FOR_S: Final = 45.0
_CONNECTING_S: Final = 0.2  # a shorter time without a connection is the normal start of an epoch
# The interval during a switch, and a shorter one just after its step ``promoting``, when ``serving`` is the next step.
_SWITCHING_S: Final = 0.1
_PROMOTING_S: Final = 0.015
_PROMOTING_FOR_S: Final = 2.0
# The longest time between two full reads, which also find a replaced store; and the same while a switch is likely.
_FULL_READ_S: Final = 20.0
_FULL_READ_LIKELY_S: Final = 2.0
# After this time with the same site and a stream, both kinds of reads are rarer by the factor.
_STEADY_AFTER_S: Final = 60.0
_STEADY_FACTOR: Final = 3

# How often the server checks whether it has lost the primary. The check sends no request.
_PRIMARY_CHECK_S = 0.25
_STREAMING_CHECK_S = 1.0  # only detects a silent primary: a stream that ends is noticed at once

# A server started with ``--wait`` takes over sooner, and also when the leader is cut off from the primary. A server
# without ``--wait`` does not: merely starting it could otherwise end the epoch of a healthy leader.
_TAKEOVER_TIMEOUTS = TakeoverTimeouts(leader_beacon.SILENCE_S)
_WAITING_TAKEOVER_TIMEOUTS = TakeoverTimeouts(leader_beacon.SILENCE_WAITING_S, cut_off=2.0)


class SitePoll:
    """Decides from the recent signs of a switch how long to wait between two reads of the active site."""

    def __init__(self) -> None:
        self._site: ActiveSite | None = None
        self._changed_at = self._read_at = 0.0
        self._lost_at: float | None = None
        self._streams_since = inf

    def switch_likely(self, now: float) -> bool:
        """Decide whether a switch is likely: the primary was lost a short time ago, or a switch is under way."""
        if self._site is not None and self._site.under_way:
            return True
        return self._lost_at is not None and _CONNECTING_S < now - self._lost_at < _PRIMARY_LOST_FOR_S

    def last_switch(self, now: float) -> int | None:
        """Return the number of the newest known switch, if it is enough to ask the stores for a newer one.

        Returns None if a full read of the active site is due.
        """
        limit = _FULL_READ_LIKELY_S if self.switch_likely(now) else _FULL_READ_S * self._factor(now)
        if self._site is None or self._site.under_way or now - self._read_at >= limit:
            return None
        return self._site.newest

    def observe_site(self, site: ActiveSite, now: float) -> None:
        """Record the result of a full read of the active site, and when the result last changed."""
        self._read_at = now
        if site != self._site:
            self._site, self._changed_at = site, now

    def observe_primary(self, now: float, *, lost: bool) -> None:
        """Record whether the connection to the primary is lost, which is an early sign of a switch."""
        self._streams_since = inf if lost else min(self._streams_since, now)
        if not lost:
            self._lost_at = None
        elif self._lost_at is None:
            self._lost_at = now

    def interval(self, now: float, *, has_primary: bool = False, idle_leader: bool = False) -> float:
        """Return the seconds between two reads of the active site: few around a switch, many for an idle leader."""
        if self._site is not None and self._site.under_way:
            promoting = self._site.switch == self._site.newest and now - self._changed_at < _PROMOTING_FOR_S
            return _PROMOTING_S if promoting else _SWITCHING_S
        if self.switch_likely(now):
            return _PRIMARY_LOST_S
        if has_primary and idle_leader:
            return _IDLE_LEADER_S
        return STREAMING_S * self._factor(now) if has_primary else IDLE_S

    def _factor(self, now: float) -> int:
        """Return the factor by which reads are rarer once the site and the stream have been steady for a minute."""
        return _STEADY_FACTOR if now - max(self._streams_since, self._changed_at) >= _STEADY_AFTER_S else 1


async def protect(
    deps: LeaderContext,
    read_active_site: ReadActiveSite,
    *,
    wrapped_key: bytes | None,
    take_over: bool,
    waits: bool,
    stop: asyncio.Event,
    stays: bool = False,
    reopened: bool = False,
) -> None:
    """Protect the primary of the active site until ``stop`` is set.

    With ``take_over``, a living leader's epoch is ended without waiting until that leader is silent. It also overrules
    the fence of a catch-up, unless the stores were only ``reopened`` after the replacement of a store. With ``stays``,
    a server that another DRaaS server has fenced waits for the next election instead of ending. ``waits`` implies
    ``stays``, and makes the server take over sooner. ``wrapped_key`` is stored with a new log.

    Retries for as long as the primary or the stores do not answer. Raises Fenced, Refused or BadInput.
    """
    server = _Server(deps, read_active_site, wrapped_key, waits=waits, stays=stays or waits)
    await first_to_end(server.run(take_over=take_over, overrule=take_over and not reopened), stop.wait())


class _Server:
    """The outermost loop of a DRaaS server: it follows the active site, and runs a `LeaderLoop` for each site."""

    def __init__(
        self,
        deps: LeaderContext,
        read_active_site: ReadActiveSite,
        wrapped_key: bytes | None,
        *,
        waits: bool,
        stays: bool,
    ) -> None:
        """Prepare the DRaaS server's loop, without starting it. ``wrapped_key`` is stored with a new log.

        With ``waits``, the server takes over sooner. With ``stays``, it waits for the next election after another DRaaS
        server has fenced it.
        """
        self._deps = deps
        self._read_active_site = read_active_site
        self._wrapped_key = wrapped_key
        self._waits = waits
        self._stays = stays
        self._fenced = 0  # how often this server was fenced in a row without streaming in between
        self._by_another = False  # another DRaaS server ended the last epoch
        self._poll = SitePoll()
        self._read_ahead = ReadAhead(deps.stores, deps.keyring, deps.clock, deps.cache, leads=True)

    async def run(self, *, take_over: bool, overrule: bool) -> None:
        """Lead for whichever site is active until an error ends that, and then stop reading the log ahead."""
        try:
            await self._run(take_over=take_over, overrule=overrule)
        finally:
            await self._read_ahead.stop()

    async def _run(self, *, take_over: bool, overrule: bool) -> None:
        """Lead for the active site, and begin again after each switch to another site.

        A server that stays also begins again after another DRaaS server has fenced it. ``overrule`` applies only to the
        first `LeaderLoop`.
        """
        before: ActiveSite | None = None
        while True:
            active, primary = await self._serving()
            switched, before = before is not None and active.switch > before.switch, active
            await self._read_ahead.finish()
            leading = LeaderLoop(
                self._deps, active, primary, self._read_active_site, self._wrapped_key, overrule=overrule
            )
            overrule = False
            try:
                await self._lead_until_site_changes(active, leading, take_over=take_over, switched=switched)
            except SiteChangedError:
                continue
            except (Fenced, Refused) as error:
                # A server that changes its role during a switch can be refused as well.
                if await self._ended_by_switch(active):
                    self._deps.report("ended by a switch", site=active.site, reason=error.message)
                    self._by_another = False
                    continue
                if not self._stays or isinstance(error, Refused):
                    raise
                self._deps.report("another protection service leads: waiting again", reason=error.message)
                self._fenced = 0 if leading.receiver.has_streamed else self._fenced + 1
                self._by_another = True
                take_over = False

    async def _serving(self) -> tuple[ActiveSite, PrimaryAddress]:
        """Wait until no switch is in progress and the active site's address is known, and return site and address."""
        reported: ActiveSite | None = None
        while True:
            now = await self._wait_for_active_site()
            if not now.under_way and now.primary is not None:
                return now, now.primary
            if now != reported:
                reported = now
                if now.under_way:
                    self._deps.report("waiting: a switch is under way", switch=now.newest, active=now.site)
                else:
                    self._deps.report("the address of the active site is unknown", level="error", site=now.site)
            await self._until_read_is_due(None)

    async def _read_site(self) -> ActiveSite:
        """Read the active site from the stores, and record the result for the schedule of the next reads."""
        site = await self._read_active_site()
        self._poll.observe_site(site, self._deps.clock.monotonic())
        return site

    async def _until_read_is_due(self, leading: LeaderLoop | None) -> None:
        """Wait until the active site has to be read again. Reads the log ahead when a switch becomes likely."""
        clock = self._deps.clock
        began = clock.monotonic()
        while True:
            now = clock.monotonic()
            lost = leading is not None and leading.primary_lost
            self._poll.observe_primary(now, lost=lost)
            self._read_ahead.update(switch_likely=self._poll.switch_likely(now))
            stream = leading.stream if leading is not None else None
            has_primary, idle = leading is not None and not lost, self._deps.feed.is_idle(now)
            left = max(self._poll.interval(now, has_primary=has_primary, idle_leader=idle) - (now - began), 0.0)
            if stream is None or lost:
                await clock.sleep(pause := min(left, _PRIMARY_CHECK_S))
            else:
                await stream.wait_disconnected(pause := min(left, _STREAMING_CHECK_S))
            if pause == left:
                return

    async def _seems_unchanged(self) -> bool:
        """Decide by a cheap request whether no new switch was ordered, so that a full read of the site can be skipped.

        Returns False if a full read is due anyway. The answer is no proof, and no safety decision uses it.
        """
        number, ask = self._poll.last_switch(self._deps.clock.monotonic()), self._deps.seems_newest
        return number is not None and ask is not None and await ask(number)

    async def _wait_for_active_site(self) -> ActiveSite:
        """Read the active site, and retry until enough stores answer."""
        reported = ""
        while True:
            try:
                return await self._read_site()
            except Unavailable as error:
                if error.message != reported:
                    reported = error.message
                    self._deps.report(
                        "the active site is not known yet",
                        level="warning",
                        reason=error.message,
                        hint=await self._hint(error),
                    )
            await self._deps.clock.sleep(RECONNECT_S)

    async def _hint(self, error: Unavailable) -> str:
        """Return the hint for the ``error`` that the stores cannot name the active site.

        Two stores are enough to read the site. To establish that no log exists yet, and so no switch, takes all three.
        In that case the hint names the silent store.
        """
        if self._deps.membership.is_joint:
            return error.hint
        driver = Driver(self._deps.stores, self._deps.clock)
        seen = await driver.run(read_store_statuses(tuple(self._deps.stores)))
        if seen.members or not seen.silent or not seen.uninitialised:
            return error.hint
        empty, silent = " and ".join(seen.uninitialised), " and ".join(seen.silent)
        return f"there is no log on {empty}, and a new one needs all three stores; to test {silent}: threefold check"

    async def _ended_by_switch(self, active: ActiveSite) -> bool:
        """Decide whether a switch was ordered since ``active`` was read, which would explain the end of our epoch."""
        now = await self._wait_for_active_site()
        return now.newest != active.newest or not now.is_still(active)

    async def _lead_until_site_changes(
        self, active: ActiveSite, leading: LeaderLoop, *, take_over: bool, switched: bool
    ) -> None:
        """Run the leader loop for one site, while watching whether that site stays active.

        Raises SiteChangedError when another site becomes active, or else the error that ended the loop.
        """
        timeouts = (_WAITING_TAKEOVER_TIMEOUTS if self._waits else _TAKEOVER_TIMEOUTS).times(self._fenced)
        work = asyncio.create_task(
            leading.run(take_over=take_over, timeouts=timeouts, fenced=self._by_another, switched=switched)
        )
        watch = asyncio.create_task(self._watch(active, leading))
        try:
            await asyncio.wait({work, watch}, return_when=asyncio.FIRST_COMPLETED)
            if work.done():
                await work
            leading.left = True
            await watch
        finally:
            await cancel_and_wait(work)
            await cancel_and_wait(watch)

    async def _watch(self, active: ActiveSite, leading: LeaderLoop) -> None:
        """Keep reading the active site, and raise SiteChangedError when another site becomes active.

        An order for a switch does not end a running epoch, because a planned switch sends the last changes through it;
        the fence ends it later. A server that does not lead yet stops at the order and begins no epoch.
        """
        while True:
            await self._until_read_is_due(leading)
            if await self._seems_unchanged():
                continue
            try:
                now = await self._read_site()
            except Unavailable:
                continue  # safety does not depend on this read: the seals decide which server leads
            if (now.site, now.switch) != (active.site, active.switch) or (now.under_way and not leading.leads):
                self._deps.report(
                    "another site is active or a switch was ordered",
                    site=active.site,
                    switch=now.newest,
                    active=now.site,
                )
                raise SiteChangedError
