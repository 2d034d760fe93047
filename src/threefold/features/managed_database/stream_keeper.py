"""Keeps the subscription's worker running. It starts only after the checks of `source_continuity.py`."""

from __future__ import annotations

import asyncio
from typing import Any, Final

import psycopg

from threefold.features.managed_database import copy_state
from threefold.features.managed_database.config import SourceConfig
from threefold.features.managed_database.relay import SubscriptionRelay
from threefold.features.managed_database.rows import bridge
from threefold.features.managed_database.source_continuity import CannotContinue, Continuity, Received
from threefold.features.managed_database.source_session import SourceSession, message_of
from threefold.features.managed_database.subscription import Subscription, enable_failover, slot_status
from threefold.kernel.clock import Clock
from threefold.kernel.errors import Unavailable
from threefold.kernel.report import Report

_QUICK_POLL_S: Final = 0.25
_POLL_S: Final = 1.0  # the application's commits may wait while the worker is stopped
_QUICK_FOR_S: Final = 10.0  # quick polls last this long after a restart, because migrations come in series
_RELEASE_POLLS: Final = 20
_SLOT_LOST: Final = "the replication slot is lost"


class StreamKeeper:
    """Watches the worker of one subscription, and starts it again whenever it has stopped.

    ``lock`` is held while the copy's schema or its subscription changes. ``bridged`` counts the bridge's runs. With
    None as ``relay``, the worker connects to the source directly.
    """

    def __init__(
        self,
        source: SourceSession,
        copy: SourceSession,
        config: SourceConfig,
        slot: str,
        received: Received,
        *,
        relay: SubscriptionRelay | None,
        clock: Clock,
        report: Report,
    ) -> None:
        """Prepare to watch the subscription of the replication slot ``slot``, without starting its worker."""
        self.lock = asyncio.Lock()
        self.relay = relay
        self.bridged = 0
        self.checked = False  # the source is known to continue the copy, for as long as these sessions last
        self._source = source
        self._copy = copy
        self._config = config
        self._database = copy.info.dbname
        self._slot = slot
        self._received = received
        self._clock = clock
        self._report = report
        self._subscription = Subscription(copy, config, slot, clock)
        self._continuity = Continuity(source, copy, config, received, report)
        self._started_position = ""
        self._started_at = clock.monotonic()

    async def step(self) -> float:
        """Look at the worker once, start it again if necessary, and return the pause before the next step.

        A worker is restarted if it has stopped, has waited too long for the stores, or uses the wrong connection.
        Raises CannotContinue.
        """
        status = await self._subscription.status()
        if status is None:
            raise CannotContinue(_SLOT_LOST)
        self._continuity.watch(status)
        if status.blocked:  # without the lock, whose holder may also be waiting for the stores
            await self._subscription.end_worker()
        if not self.checked:
            async with self.lock:
                await self._check_servers(status)
        elif self._continuity.in_trial:
            async with self.lock:
                await self._continuity.check_trial(status)
        if status.blocked or not (status.streaming and status.waits):
            async with self.lock:
                await self._restart(failed=not status.enabled)
        elif status.relayed != (self.relay is not None):
            async with self.lock:
                await self._change_route()
        if self._clock.monotonic() - self._started_at < _QUICK_FOR_S:
            return _QUICK_POLL_S
        return min(_POLL_S, self._config.interval_s)

    async def pause(self) -> None:
        """Stop a running worker, and note the slot's position as received, so the next start needs no comparison."""
        await self._subscription.stop()
        self._received.position = (await self._wait_for_slot()).confirmed

    async def _check_servers(self, before: Any) -> None:
        """Check once for these sessions that the source continues the copy, and stop the worker if that is necessary.

        ``before`` is the subscription's status. Raises CannotContinue, and Unavailable if the copy was promoted or
        removed.
        """
        found = await copy_state.read(self._copy)
        if found is None or found.promoted:
            raise Unavailable("the copy was promoted or removed")
        if not (before.streaming and await self._continuity.is_settled(found)):
            await self._subscription.stop()
            slot, status = await self._wait_for_slot(), await self._subscription.status()
            await self._continuity.check_servers(found, status, slot, was_streaming=bool(before.streaming))
        self.checked = True

    async def _change_route(self) -> None:
        """Restart the worker so that it connects through the relay, or directly, as ``relay`` requires."""
        if (await self._subscription.status()).streaming:
            await self.pause()
        await self._restart(failed=False)

    async def _restart(self, *, failed: bool) -> None:
        """Stop the worker, check that the slot has skipped nothing, and start the worker again.

        If it has applied nothing since its last start, the bridge first applies the next transactions, except during a
        trial. ``failed`` says that the worker has stopped with an error.
        """
        await self._subscription.stop()
        slot, status = await self._wait_for_slot(), await self._subscription.status()
        await self._continuity.check_start(status, slot, failed=failed)
        if slot.failover is False:
            await self._enable_failover()
        # A lost connection alone does not need the bridge.
        if status.position == self._started_position and not self._continuity.in_trial:
            self.bridged += 1
            await bridge.apply_next(self._config, self._database, self._slot, status.origin)
        self._started_position = (await self._subscription.status()).position
        await self._subscription.start(self.relay)
        self._started_at = self._clock.monotonic()
        self._report("subscription started", position=self._started_position)

    async def _enable_failover(self) -> None:
        """Try to make the slot survive a fail-over of the source, and only log a warning if that fails."""
        try:
            await enable_failover(self._config, self._slot)
        except (Unavailable, psycopg.Error) as error:
            self._report("cannot make the slot a fail-over slot", level="warning", reason=message_of(error))

    async def _wait_for_slot(self) -> Any:
        """Wait until no process of the source uses the slot, and return the slot's status.

        Raises CannotContinue if the slot is lost, and Unavailable if it stays in use.
        """
        for _ in range(_RELEASE_POLLS):
            slot = await slot_status(self._source, self._slot)
            if slot is None:
                raise CannotContinue(_SLOT_LOST)
            if slot.active_pid is None:
                return slot
            await self._clock.sleep(_QUICK_POLL_S)
        raise Unavailable(
            f"process {slot.active_pid} of the source still uses the slot {self._slot}",
            hint="the source ends a lost connection after wal_sender_timeout",
        )
