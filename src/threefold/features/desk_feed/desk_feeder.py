"""Sends the emergency desk a heartbeat, and starts its feeds, as a task of the DRaaS server.

Only the leader does that, and only while it reaches the primary. So a copy of the site sends nothing, and a database
that is down is silent. The desk remembers when it was fed. A feed is a child process, so that it delays no commit.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from math import inf
from typing import Final

from threefold.features.desk_feed.desk_client import connected_desk, heartbeat_of
from threefold.health.checks.settings_file import SettingsFile
from threefold.kernel.clock import Clock
from threefold.kernel.errors import ThreefoldError
from threefold.kernel.protocols.desk_protocol import DeskState, SendingSite
from threefold.kernel.report import log_event
from threefold.protect.production.primary_judgement import read_postmaster
from threefold.protect.reports.leader_beacon import LeaderStatus
from threefold.protect.reports.leader_feed import LeaderFeed
from threefold.settings.sections.sections import Settings

_POLL_S: Final = 2.0  # of the settings file and the leader's status in memory
_RETRY_S: Final = 300.0


class DeskFeeder:
    """Keeps one system's desk informed. ``run_feed`` returns why the feed has failed, or ""."""

    def __init__(
        self, file: SettingsFile, leader: LeaderFeed, run_feed: Callable[[], Awaitable[str]], clock: Clock
    ) -> None:
        self._file = file
        self._leader = leader
        self._run_feed = run_feed
        self._clock = clock
        self._pause_s = _POLL_S
        self._next_feed_at = -inf  # infinite while one runs
        self._failure = ""  # until the desk has heard it
        self._left_out = 0  # as last logged

    async def run(self) -> None:
        """Run until cancelled. A change of [desk] needs no restart."""
        async with asyncio.TaskGroup() as feeds:
            while True:
                await self._clock.sleep(self._pause_s)
                with suppress(ThreefoldError):  # a typing error in the file must not silence the site
                    self._file.read()
                settings = self._file.newest
                status = await self._status_of_production() if settings.desk.url else None
                if status is None:
                    continue
                state = await self._beat(settings, status)
                if state is not None and self._is_due(state):
                    self._next_feed_at = inf
                    feeds.create_task(self._feed(state))

    async def _status_of_production(self) -> LeaderStatus | None:
        """Return this leader's status while production's database runs, also if commits wait for the stores."""
        status = self._leader.status
        if status is None or not self._leader.leads(self._clock.monotonic()) or self._leader.not_production:
            return None
        if status.state == "streaming":
            return status
        if status.state != "waiting-for-primary" and self._leader.primary is not None:
            with suppress(ThreefoldError):  # the wait for the stores hides whether the database still runs
                await read_postmaster(self._leader.primary.dsn)
                return status
        return None

    async def _beat(self, settings: Settings, status: LeaderStatus) -> DeskState | None:
        """Send a heartbeat. Returns None if that fails, which the check `desk` reports."""
        heartbeat = heartbeat_of(settings, status, self._failure)
        try:
            state = await connected_desk(settings).beat(SendingSite(settings.system.name, status.epoch), heartbeat)
        except ThreefoldError:
            return None
        if self._failure == heartbeat.failure:
            self._failure = ""
        if state.left_out and state.left_out != self._left_out:
            hint = "`threefold desk feed --dry-run` says why"
            log_event(
                "the feed of the emergency desk leaves out invalid rows",
                level="warning",
                rows=state.left_out,
                hint=hint,
            )
        self._left_out = state.left_out
        self._pause_s = state.heartbeat_every_s
        return state

    def _is_due(self, state: DeskState) -> bool:
        is_wanted = bool(state.failure) or state.feed_age_s >= state.feed_every_s
        return is_wanted and self._clock.monotonic() >= self._next_feed_at

    async def _feed(self, state: DeskState) -> None:
        try:
            self._failure = await self._run_feed()
        finally:
            # A failure that persists is not repeated early: each attempt may send all rows over a slow line.
            pause_s = state.feed_every_s if state.failure else min(state.feed_every_s, _RETRY_S)
            self._next_feed_at = self._clock.monotonic() + pause_s
        if self._failure:
            log_event("the emergency desk was not fed", level="warning", reason=self._failure)
