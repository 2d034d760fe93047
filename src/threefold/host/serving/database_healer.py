"""Takes a snapshot when the stores have lost data of the newest one, as a task of the DRaaS server.

`threefold snapshot` sends what the stores lack, and then records that the database can be recovered again.
"""

from __future__ import annotations

import asyncio
from math import inf
from typing import Final

from threefold.host.serving.log_bound_access import SnapshotAccess
from threefold.kernel.errors import Unavailable
from threefold.kernel.process.start_order import after_starts
from threefold.kernel.report import log_event
from threefold.protect.reports.leader_feed import LeaderFeed
from threefold.protect.reports.lost_data import DATABASE, read_integrity
from threefold.protect.reports.lost_data_signal import keep_healed

_LEADER_POLL_S: Final = 2.0  # of the leader's status in memory
_MIN_PAUSE_S: Final = 300.0  # after a snapshot that has not healed the loss
_MAX_PAUSE_S: Final = 86_400.0  # some losses no snapshot heals, such as an unreadable log


class DatabaseHealer:
    """The task of one system. The systems of a process share ``turn``, so they take one snapshot at a time."""

    def __init__(self, feed: LeaderFeed, access: SnapshotAccess, turn: asyncio.Lock) -> None:
        """Prepare the task without sending a request."""
        self._feed = feed
        self._access = access
        self._turn = turn
        self._parts = access.parts
        self._not_before = -inf
        self._pause_s = _MIN_PAUSE_S

    async def run(self) -> None:
        """Run until cancelled."""
        await after_starts(self._parts.clock)
        await keep_healed(DATABASE, self._attempt, self._position, self._parts.keyring, self._parts.clock)

    def _position(self) -> int:
        """Return the end of the log if this process leads and streams, and otherwise 0."""
        status = self._feed.status if self._feed.leads(self._parts.clock.monotonic()) else None
        return status.settled if status and status.state == "streaming" else 0

    async def _attempt(self) -> bool:
        """Wait until this process leads, and take a snapshot if one is needed. Returns whether none was."""
        parts = self._parts
        while not self._position():
            await parts.clock.sleep(_LEADER_POLL_S)
        try:
            loss = (await read_integrity(parts.stores, parts.keyring)).of(DATABASE).current
        except Unavailable:  # the monitoring reports the stores
            return False
        if not loss:
            self._not_before = -inf
            self._pause_s = _MIN_PAUSE_S
            return True
        async with self._turn:
            if parts.clock.monotonic() >= self._not_before and not await self._access.is_running():
                await self._take(loss)
        return False

    async def _take(self, loss: str) -> None:
        """Take one snapshot, and log why."""
        log_event("taking a snapshot to replace lost data", level="warning", reason=loss)
        if reason := await self._access.take():
            log_event(
                "the snapshot to replace lost data failed", level="error", reason=reason, hint="threefold snapshot"
            )
        self._not_before = self._parts.clock.monotonic() + self._pause_s
        if not reason:
            self._pause_s = min(2 * self._pause_s, _MAX_PAUSE_S)
