"""Connects the DRaaS server to the primary, prepares its replication slot, and paces the retries after an error."""

from __future__ import annotations

from typing import Final

from threefold.engine.health.active_site import PrimaryAddress
from threefold.engine.protect.comparison import HeldBack
from threefold.engine.protect.deployment import Deployment
from threefold.kernel.errors import Unavailable
from threefold.kernel.lsn import Lsn
from threefold.postgres.replication.connection import ReplicationLink
from threefold.postgres.replication.slots import invalidated

RECONNECT_S = 0.5
_HELD_BACK_RETRY_S: Final = 3.0


class PrimaryConnector:
    """The connections to one primary, over all epochs."""

    def __init__(self, deps: Deployment, primary: PrimaryAddress) -> None:
        self._deps = deps
        self._primary = primary
        self.connecting = False
        self._link: ReplicationLink | None = None  # the newest connection to the primary
        self._reported = ""

    @property
    def overdue(self) -> bool:
        """Whether the newest connection has become silent."""
        return self._link is not None and self._link.overdue

    async def connect(self) -> ReplicationLink:
        """Connect to the primary, and retry until it answers."""
        reported, self.connecting = "", True
        while True:
            try:
                link = await ReplicationLink.connect(
                    self._primary.dsn, application_name=self._primary.application_name, clock=self._deps.clock
                )
            except Unavailable as error:
                if error.message != reported:
                    reported = error.message
                    self._deps.report("waiting for the primary", level="warning", reason=error.message)
            else:
                self.connecting, self._link = False, link
                return link
            await self._deps.clock.sleep(RECONNECT_S)

    async def ensure_slot(self, link: ReplicationLink) -> Lsn:
        """Return the oldest LSN that our replication slot keeps. Creates the slot if it is missing or invalidated.

        This runs only after the primary was checked: a slot on a primary that is then refused would keep WAL until the
        disk is full. The first attempt after a switch relies on the switch's own comparison (candidacy.py).
        """
        name = self._primary.slot
        slot = await link.ensure_slot(name)
        reason = "" if slot.created else await invalidated(self._primary.dsn, name)
        if reason or slot.lost:
            self._deps.report("the replication slot was lost: making it again", level="warning", slot=name, why=reason)
            await link.drop_slot(name)
            slot = await link.ensure_slot(name)
        if slot.created:
            self._deps.report("replication slot made on the primary", slot=slot.name)
        return slot.restart if slot.restart is not None else (await link.identify()).flushed

    async def pause_after(self, error: Unavailable) -> None:
        held = isinstance(error, HeldBack)
        if error.message != self._reported:  # log a repeated error only once
            self._reported = error.message
            self._deps.report(
                "trying again", level="error" if held else "warning", reason=error.message, hint=error.hint
            )
        await self._deps.clock.sleep(_HELD_BACK_RETRY_S if held else RECONNECT_S)

    def forget_error(self) -> None:
        """The primary streams: log the next error even if it is the same as the last one."""
        self._reported = ""
