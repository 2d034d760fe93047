"""Sends a last alert when the DRaaS server or a files agent ends while commits depend on it."""

from __future__ import annotations

import os
from collections.abc import Callable
from typing import TYPE_CHECKING, Final, Self

from psycopg.conninfo import conninfo_to_dict

from threefold.kernel.clock import SystemClock
from threefold.kernel.process.planned import handed_over, is_powering_off, is_stop_planned
from threefold.kernel.process.stop_mark import STOP_MARK
from threefold.kernel.report import log_event
from threefold.protect.guard.guard_wiring import guard_files
from threefold.protect.primary.active_site import APPLICATION_NAME, ActiveSite, ReadActiveSite
from threefold.settings.sections.sections import Settings
from threefold.storage.stores.address import is_loopback

if TYPE_CHECKING:
    from threefold.health.alerts.last_alert_sender import LastAlertSender

_MIN_RUN_S: Final = 30.0  # a process that fails at each start must not send a message each time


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
        if standby == APPLICATION_NAME:  # only the server can report its own end, and pip may replace its files
            _load_sender()

    def use(self, settings: Settings) -> None:
        """Follow a reload: the earlier settings can name a replaced store, whose key is gone."""
        self._settings = settings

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
        if self._was_stopped() or self._clock.monotonic() - self._began > _MIN_RUN_S:
            try:
                await _load_sender()(self._settings, self._standby, self._dsn, self._clock).send()
            except ImportError as error:
                log_event("cannot send a last alert: the installation has changed", level="warning", reason=str(error))

    def _is_planned(self) -> bool:
        """Decide whether a successor is on its way, however long it needs. If it then fails, it reports that itself."""
        if is_powering_off(self._clock):  # commits on another machine wait, and this one may not come back
            return _is_surely_local(self._dsn or self._settings.system.dsn)
        name = "protect" if self._standby == APPLICATION_NAME else self._standby.removeprefix(f"{APPLICATION_NAME}_")
        is_handed_over = STOP_MARK not in os.environ and name in handed_over(self._settings.folder)
        return is_handed_over or is_stop_planned(self._settings.system.name, self._clock)


def _load_sender() -> type[LastAlertSender]:
    """Import the sender. A files agent saves that memory until its end, which the DRaaS server also reports."""
    from threefold.health.alerts.last_alert_sender import LastAlertSender  # noqa: PLC0415

    return LastAlertSender


def _is_surely_local(dsn: str) -> bool:
    """Decide whether every server of a connection string is on this machine. A service file can name any address."""
    given = {key: os.environ.get(f"PG{key.upper()}") for key in ("host", "hostaddr", "service")} | conninfo_to_dict(dsn)
    hosts = str(given["hostaddr"] or given["host"] or "/").split(",")
    return not given["service"] and all(each.startswith(("/", "@")) or is_loopback(each) for each in hosts)
