"""What the DRaaS server does for the guard, as it reads the stores anyway.

It records that the wait has a limit, or withdraws that record. It ends periods whose guard has gone. And it tells a
guard that shares its folder which primary the log follows, so that this guard knows it without a request of its own.
"""

from __future__ import annotations

import asyncio
import socket
from contextlib import aclosing, suppress
from dataclasses import replace
from math import inf
from typing import Final

from threefold.kernel.clock import SystemClock
from threefold.kernel.errors import ThreefoldError
from threefold.kernel.output import state_events
from threefold.kernel.report import log_event
from threefold.protect.components import Components
from threefold.protect.guard.guard_session import GuardSession
from threefold.protect.guard.guard_wiring import guard_files, store_addresses
from threefold.protect.guard.knowledge import Knowledge
from threefold.protect.guard.process_lock import is_running
from threefold.protect.guard.records import GuardRecords, knowledge_of
from threefold.protect.leader.production_choice import judge_despite, standing_reason
from threefold.protect.primary.active_site import ActiveSite, PrimaryAddress, ReadActiveSite
from threefold.protect.primary.commit_wait import guard_stands_in
from threefold.protect.production.primary_judgement import Judgement, too_few_stores
from threefold.protect.production.standing import explanation
from threefold.protect.production.succession import Chain
from threefold.protect.reports.leader_beacon import LeaderStatus
from threefold.protect.reports.leader_feed import LeaderFeed
from threefold.settings.sections.sections import Settings
from threefold.storage.quorum.declarations import Declared
from threefold.storage.quorum.degraded import concerns
from threefold.storage.quorum.period_keys import PERIODS

_POLL_S: Final = 1.0  # of the leader's status in memory
_WITHDRAW_AFTER_S: Final = 60.0  # without a guard; one with other settings may only be connecting again
_RETRY_S: Final = (2.0, 60.0)
_SUCCESSOR_INTERVAL_S: Final = 10.0


def publish_standing(judgement: Judgement, settings: Settings, feed: LeaderFeed, active: ActiveSite | None) -> None:
    """Pass the primary's standing on to the monitoring, and keep it in the guard's folder."""
    standing, active = judgement.standing, active or ActiveSite("", None)
    feed.not_production = (
        standing_reason(standing, judgement.leader, settings, is_other_system=judgement.is_other_system)
        if standing.needs_person
        else None
    )
    role = standing.role if standing.needs_person else None
    with suppress(OSError):  # the primary has the mark that counts
        guard_files(settings).keep_role(role, active.site, active.switch, SystemClock().new_id(), standing.by)


def report_replaced(judgement: Judgement, settings: Settings, feed: LeaderFeed) -> None:
    """Publish and log that the primary is replaced, for a DRaaS server that cannot use the stores."""
    publish_standing(judgement, settings, feed, None)
    reason = explanation(judgement.standing)
    log_event(state_events.NOT_PRODUCTION, level="error", reason=reason, hint="threefold status")


class GuardUpkeep:
    """Sends one listing to each store when the server begins to lead, and after a guard has stood in."""

    def __init__(self, parts: Components, feed: LeaderFeed, read_active_site: ReadActiveSite) -> None:
        self._active: ActiveSite | None = None  # as last read
        self._parts = parts
        self._feed = feed
        self._read = read_active_site
        self._records = GuardRecords(parts.stores, parts.keyring, parts.clock, socket.gethostname())
        self._limited = parts.settings.system.max_wait is not None
        self._obstacle: str | None = None  # why the stores lack the record of the limit; None: not tried yet
        self._guard_seen_at = parts.clock.monotonic()  # or when that was last unknown
        self._told: tuple[Knowledge, str | None] | None = None
        self._chain: Chain = ()
        self._is_judged = False

    async def read_active_site(self) -> ActiveSite:
        """A `ReadActiveSite` that remembers its answer."""
        self._active = await self._read()
        return self._active

    def judged(self, judgement: Judgement) -> None:
        """Pass the DRaaS server's judgement of its primary on to the guard's folder and to the monitoring."""
        self._chain, self._is_judged = judgement.chain, True
        publish_standing(judgement, self._parts.settings, self._feed, self._active)

    async def look_for_successor(self) -> None:
        """Ask single stores for the primary's successor, for as long as the DRaaS server has not judged the primary."""
        while True:
            await self._parts.clock.sleep(_SUCCESSOR_INTERVAL_S)
            if self._is_judged:
                return
            judgement = await judge_despite(too_few_stores(), self._parts)
            if judgement is not None and not self._is_judged:
                report_replaced(judgement, self._parts.settings, self._feed)
                return

    def copy_id(self) -> str:
        """Return the id that `judged` has saved for a copy, or ""."""
        return guard_files(self._parts.settings).copy_id()

    async def run(self) -> None:
        clock, due, pause_s = self._parts.clock, 0.0, _RETRY_S[0]
        while True:
            await self._tell_guard()
            status = self._feed.status if self._feed.leads(clock.monotonic()) else None
            if status is None or status.commits is None or status.commits.guard != "" or status.commits.error:
                self._guard_seen_at = clock.monotonic()
            if status is None or status.commits is None or status.commits.answered_s is None:
                due = min(due, clock.monotonic())
            elif guard_stands_in(status.commits.problems):
                due, pause_s = 0.0, _RETRY_S[0]
            elif clock.monotonic() >= due:
                due, pause_s = clock.monotonic() + pause_s, min(2 * pause_s, _RETRY_S[1])
                with suppress(ThreefoldError):
                    due = inf if await self._settle(status) else due
                continue
            await clock.sleep(_POLL_S)

    async def _settle(self, leader: LeaderStatus) -> bool:
        """Returns whether nothing is left to do."""
        declared = await self._records.listed()
        if not declared.complete or self._active is None or self._active.primary is None:
            return False
        done = await self._settle_limit(declared)
        keys = [key for key in declared.active(PERIODS) if concerns(key, leader.system_identifier, leader.timeline)]
        if keys and not leader.snapshot_pending:
            keys = sorted(set(keys) - await self._end(keys, self._active.primary))
        return done and not keys

    async def _settle_limit(self, declared: Declared) -> bool:
        if self._limited:
            obstacle = await self._records.allow_limit(declared, self._parts.registry.gate)
            if obstacle and obstacle != self._obstacle:
                log_event("max_wait does not apply yet", level="error", reason=obstacle, hint="threefold upgrade check")
            self._obstacle = obstacle
            return not obstacle
        if not declared.limited:
            return True
        files = guard_files(self._parts.settings)
        is_used = is_running(files) and (files.knowledge() or Knowledge()).allowed  # its settings may be newer
        if is_used or self._parts.clock.monotonic() - self._guard_seen_at < _WITHDRAW_AFTER_S:
            return False
        self._obstacle = "the settings of the protection service have no max_wait"
        await self._tell_guard()
        self._obstacle = None  # a guard that records the limit again must keep that knowledge
        return await self._records.withdraw_limit(declared)

    async def _end(self, keys: list[str], primary: PrimaryAddress) -> set[str]:
        async with aclosing(await GuardSession.open(primary.dsn, primary.slot, "threefold recorder")) as session:
            return await self._records.end_periods(keys, session.read)

    async def _tell_guard(self) -> None:
        if (
            self._active is not None
            and (told := (knowledge_of(self._active, self._feed.status, self._chain), self._obstacle)) != self._told
        ):
            self._told = told
            with suppress(OSError):  # the guard then reads the stores itself
                await asyncio.to_thread(self._write_knowledge, *told)

    def _write_knowledge(self, news: Knowledge, obstacle: str | None) -> None:
        files = guard_files(self._parts.settings)
        if self._limited or files.path.is_dir():
            known = files.knowledge() or Knowledge()
            news = replace(news, stores=store_addresses(self._parts.settings))
            allowed = known.allowed if obstacle is None else not obstacle
            files.learn(replace(news, allowed=allowed, obstacle=known.obstacle if obstacle is None else obstacle))
