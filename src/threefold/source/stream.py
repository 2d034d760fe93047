"""Keeps the subscription's worker running.

The source resumes at the slot's confirmed position, even if the copy asks for an earlier one. A copy whose disk went
back in time would therefore skip changes without an error. After a restart of the copy's server, nothing is skipped if
the slot is not ahead of the last transaction on the copy's disk. A slot that is ahead proves nothing, because the
worker also confirms WAL without published changes. All tables are compared then.
"""

from __future__ import annotations

import asyncio
from typing import Any, Final

from threefold.kernel.clock import Clock
from threefold.kernel.errors import Unavailable
from threefold.kernel.report import Report
from threefold.source import state
from threefold.source.config import SourceConfig
from threefold.source.rows import bridge
from threefold.source.session import Session
from threefold.source.subscription import Subscription, slot_status

_QUICK_POLL_S: Final = 0.25
_SYNCHRONOUS_POLL_S: Final = 1.0  # the application's commits wait while the worker is stopped
_QUICK_FOR_S: Final = 10.0  # after a stop, because migrations come in series
_RELEASE_POLLS: Final = 20


class SlotLost(Exception):
    """The source has dropped or invalidated the slot, so the copy cannot continue."""


class StreamKeeper:
    """``lock``: held while the copy's schema or its subscription changes. ``bridged``: counts the bridge's runs."""

    def __init__(
        self, source: Session, copy: Session, config: SourceConfig, slot: str, clock: Clock, report: Report
    ) -> None:
        self.lock = asyncio.Lock()
        self.bridged = 0
        self.synchronous = False
        self._source = source
        self._copy = copy
        self._config = config
        self._database = copy.info.dbname
        self._slot = slot
        self._clock = clock
        self._report = report
        self._subscription = Subscription(copy, config, slot, clock)
        self._restart_checked = False  # once is enough: a restart of the copy's server ends the session
        self._started_position = ""
        self._started_at = clock.monotonic()

    async def step(self) -> float:
        """Returns the pause before the next step. Raises SlotLost."""
        status = await self._subscription.status()
        if status is None:
            raise SlotLost
        if status.blocked:  # without the lock, whose holder may also be waiting for the stores
            await self._subscription.end_worker()
        if not self._restart_checked:
            async with self.lock:
                await self._check_restart(streaming=bool(status.streaming))
            self._restart_checked = True
        if status.blocked or not (status.streaming and status.waits):
            async with self.lock:
                await self._restart()
        if self._clock.monotonic() - self._started_at < _QUICK_FOR_S:
            return _QUICK_POLL_S
        return min(_SYNCHRONOUS_POLL_S, self._config.interval_s) if self.synchronous else self._config.interval_s

    async def _check_restart(self, *, streaming: bool) -> None:
        found = await state.read(self._copy)
        if found is None or not found.restarted:
            return
        # Without a password, the worker has connected by itself, and may have passed the skipped changes.
        may_have_connected = streaming or not self._source.pgconn.used_password
        verified = not may_have_connected and (
            (await self._wait_for_slot()).confirmed <= await self._subscription.position()
        )
        await state.record_restart(self._copy, verified=verified)
        if not verified:
            self._report("the copy's server has restarted: comparing all tables")

    async def _restart(self) -> None:
        await self._subscription.stop()
        await self._wait_for_slot()
        status = await self._subscription.status()
        if status.position == self._started_position:  # a lost connection alone does not need the bridge
            self.bridged += 1
            await bridge.apply_next(self._config, self._database, self._slot, status.origin)
        self._started_position = (await self._subscription.status()).position
        await self._subscription.start()
        self._started_at = self._clock.monotonic()
        self._report("subscription started", position=self._started_position)

    async def _wait_for_slot(self) -> Any:
        """Returns its status when no process uses it."""
        for _ in range(_RELEASE_POLLS):
            slot = await slot_status(self._source, self._slot)
            if slot is None:
                raise SlotLost
            if slot.active_pid is None:
                return slot
            await self._clock.sleep(_QUICK_POLL_S)
        raise Unavailable(
            f"process {slot.active_pid} of the source still uses the slot {self._slot}",
            hint="the source ends a lost connection after wal_sender_timeout",
        )
