"""Asks the primary whether commits wait for a process that ends, and then sends its last alert (last_alert.py)."""

from __future__ import annotations

import asyncio
from contextlib import closing, suppress
from typing import Final

from threefold.health.alerts.notifier import Notifier
from threefold.health.alerts.notifiers import apply_settings, new_notifier
from threefold.health.alerts.replacement_alert import ReplacementAlert
from threefold.health.facts.store_access import StoreAccess
from threefold.health.monitor import faults, guard_faults
from threefold.health.rules.health_settings import setup_of
from threefold.kernel.clock import Clock
from threefold.kernel.errors import ThreefoldError
from threefold.postgres.login_refusal import is_refusal, refusal_of
from threefold.protect.components import open_parts, primary_of
from threefold.protect.leader.primary_watch import PrimaryLink
from threefold.protect.leader.production_choice import successor_of
from threefold.protect.primary.active_site import APPLICATION_NAME, PrimaryAddress
from threefold.protect.primary.commit_rules import our_standbys
from threefold.protect.primary.commit_wait import PrimaryState
from threefold.settings.sections.sections import Settings

_TIMEOUT_S: Final = 13.0
_STORES_S: Final = 4.0
_REPLACED_S: Final = 2.0
_SERVER_FIRST_S: Final = 2.0  # if the DRaaS server ends too, its message covers the agent
_POLL_S: Final = 0.1
_OWN_SENDER_POLLS: Final = 3  # until the WAL sender of this process has ended
_ABSENT_POLLS: Final = 5  # a waiting successor connects anew when it takes over
_SUCCESSOR_POLLS: Final = 50


class LastAlertSender:
    """Speaks for the process with this standby name. ``dsn`` is its primary, if that differs from the settings."""

    def __init__(self, settings: Settings, standby: str, dsn: str | None, clock: Clock) -> None:
        self._settings = settings
        self._standby = standby
        self._dsn = dsn
        self._clock = clock

    async def send(self) -> None:
        """Send the alert, if there is a receiver and no successor. Gives up after a time."""
        verb = "protect" if self._standby == APPLICATION_NAME else "files"
        notifier = new_notifier(self._settings.system.name, verb, self._clock)
        apply_settings(notifier, self._settings, self._clock)
        if notifier.channels:
            with suppress(ThreefoldError, TimeoutError):
                async with asyncio.timeout(_TIMEOUT_S):
                    await self._send(notifier)

    async def _send(self, notifier: Notifier) -> None:
        try:
            state = await self._without_successor(primary_of(self._settings, self._dsn))
        except ThreefoldError as error:
            # With a limit, the guard says this, and knows whether it can still act.
            is_unguarded = self._standby == APPLICATION_NAME and self._settings.system.max_wait is None
            if is_unguarded and refusal_of(error) and is_refusal(error):
                await notifier.announce(guard_faults.locked_out(error.message, error.hint))
            raise
        if state is None:
            return
        if by := await successor_of(self._settings, _REPLACED_S):  # no DRaaS server here has found that out yet
            await ReplacementAlert(notifier, self._settings, self._clock).tell(by)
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
