"""Sends a last alert when the DRaaS server or a files agent ends while commits depend on it."""

from __future__ import annotations

import asyncio
import os
from collections.abc import Callable
from contextlib import closing, suppress
from typing import Final, Self

from psycopg.conninfo import conninfo_to_dict

from threefold.assembly.bootstrap.components import open_parts, primary_of
from threefold.assembly.bootstrap.guard import guard_files
from threefold.assembly.settings.sections import Settings
from threefold.engine.health.active_site import APPLICATION_NAME, ActiveSite, PrimaryAddress, ReadActiveSite
from threefold.engine.health.commit_rules import our_standbys
from threefold.engine.health.commit_wait import PrimaryState
from threefold.engine.protect.primary_watch import PrimaryLink
from threefold.kernel.clock import SystemClock
from threefold.kernel.errors import ThreefoldError
from threefold.kernel.planned import handed_over, is_powering_off, is_stop_planned
from threefold.kernel.stop_mark import STOP_MARK
from threefold.operations.monitoring import faults
from threefold.operations.monitoring.notifier import Notifier
from threefold.operations.monitoring.store_access import StoreAccess
from threefold.storage.stores.address import is_loopback
from threefold.workflows.serving.notifiers import apply_settings, new_notifier
from threefold.workflows.status.health import setup_of

_MIN_RUN_S: Final = 30.0  # a process that fails at each start must not send a message each time
_TIMEOUT_S: Final = 13.0
_STORES_S: Final = 4.0
_SERVER_FIRST_S: Final = 2.0  # if the DRaaS server ends too, its message covers the agent
_POLL_S: Final = 0.1
_OWN_SENDER_POLLS: Final = 3  # until the WAL sender of this process has ended
_ABSENT_POLLS: Final = 5  # a waiting successor connects anew when it takes over
_SUCCESSOR_POLLS: Final = 50


class LastAlert:
    """Use it around the work of the process with this standby name. ``was_stopped``: whether a signal has ended it."""

    def __init__(
        self, settings: Settings, standby: str, was_stopped: Callable[[], bool], dsn: str | None = None
    ) -> None:
        self._settings = settings
        self._standby = standby
        self._was_stopped = was_stopped
        self._dsn = dsn
        self._clock = SystemClock()
        self._began = self._clock.monotonic()

    def following(self, read: ReadActiveSite) -> ReadActiveSite:
        """Wrap the reader of the active site, so that the alert is about that site's primary."""

        async def remembering() -> ActiveSite:
            active = await read()
            self._dsn = active.primary.dsn if active.primary else self._dsn
            return active

        return remembering

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        if guard_files(self._settings).role() is not None:  # the end of this process means nothing to production
            return
        if self._was_stopped() and self._is_planned():
            return
        verb = "protect" if self._standby == APPLICATION_NAME else "files"
        notifier = new_notifier(self._settings.system.name, verb, self._clock)
        apply_settings(notifier, self._settings, self._clock)
        if notifier.channels and (self._was_stopped() or self._clock.monotonic() - self._began > _MIN_RUN_S):
            with suppress(ThreefoldError, TimeoutError):
                async with asyncio.timeout(_TIMEOUT_S):
                    await self._send(notifier)

    def _is_planned(self) -> bool:
        """Decide whether a successor is on its way, however long it needs. If it then fails, it reports that itself."""
        if is_powering_off(self._clock):  # commits on another machine wait, and this one may not come back
            return _is_surely_local(self._dsn or self._settings.system.dsn)
        name = "protect" if self._standby == APPLICATION_NAME else self._standby.removeprefix(f"{APPLICATION_NAME}_")
        is_handed_over = STOP_MARK not in os.environ and name in handed_over(self._settings.folder)
        return is_handed_over or is_stop_planned(self._settings.system.name, self._clock)

    async def _send(self, notifier: Notifier) -> None:
        state = await self._without_successor(primary_of(self._settings, self._dsn))
        if state is None:
            return
        if notifier.grouping and self._standby != APPLICATION_NAME:
            await self._clock.sleep(_SERVER_FIRST_S)
        await notifier.announce(faults.of_ended_standby(self._standby, state, setup_of(self._settings)))
        async with asyncio.timeout(_STORES_S), open_parts(self._settings, two_suffice=True) as parts:
            notifier.access = StoreAccess(parts.stores, parts.keyring, parts.health, parts.clock)
            await notifier.store_news()  # so that the next leader reports the end

    async def _without_successor(self, primary: PrimaryAddress) -> PrimaryState | None:
        """The primary's answer if its commits now wait for this name; else None. Raises ThreefoldError."""
        with closing(PrimaryLink(primary, self._clock, "last alert of threefold")) as link:
            absent = 0
            for attempt in range(_SUCCESSOR_POLLS):
                state = (await link.ask()).state
                named = [each for each in state.senders if each.name == self._standby]
                if state.in_recovery or state.stand_in or self._standby not in our_standbys(state.standby_names):
                    return None
                absent = 0 if named else absent + 1
                if absent >= _ABSENT_POLLS:
                    break
                if attempt >= _OWN_SENDER_POLLS and any(each.counts for each in named):
                    return None
                await self._clock.sleep(_POLL_S)
            return state


def _is_surely_local(dsn: str) -> bool:
    """Decide whether every server of a connection string is on this machine. A service file can name any address."""
    given = {key: os.environ.get(f"PG{key.upper()}") for key in ("host", "hostaddr", "service")} | conninfo_to_dict(dsn)
    hosts = str(given["hostaddr"] or given["host"] or "/").split(",")
    return not given["service"] and all(each.startswith(("/", "@")) or is_loopback(each) for each in hosts)
