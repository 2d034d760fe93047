"""The journal of switches as the agent last read it."""

from __future__ import annotations

import asyncio
from typing import Final

from threefold.features.failover.agent_deps import AgentDeps, OnceLog
from threefold.features.failover.switching.steps import Active, Switch, Switches
from threefold.kernel.errors import Unavailable

# The last journal contents are discarded when the journal has been unreadable for longer than this.
_JOURNAL_MAX_AGE_S: Final = 3.0


class JournalView:
    """The agent's last reading of the journal of switches, which all of its loops share.

    ``switches`` and ``active`` are None while they are unknown. ``changed`` is set when a read finds other content.
    """

    def __init__(self, deps: AgentDeps) -> None:
        """Start with the switches and the active site unknown, until the journal is first read."""
        self._deps = deps
        self._log_once = OnceLog(deps.report)
        self.switches: Switches | None = None
        self.active: Active | None = None
        self.read_at: float | None = None
        self.changed = asyncio.Event()

    @property
    def newest(self) -> Switch | None:
        """Return the newest switch, or None if there is none or the journal is unknown."""
        return self.switches.newest if self.switches else None

    async def seems_unchanged(self) -> bool:
        """Ask two stores whether a new switch was ordered, and return True if neither has an order.

        The view then counts as freshly read. The answer may only postpone a full read (`SwitchJournal.seems_newest`).
        """
        if self.switches is None or not await self._deps.journal.seems_newest(self.newest.number if self.newest else 0):
            return False
        self.read_at = self._deps.clock.monotonic()
        return True

    async def read(self) -> None:
        """Read the journal from the stores, update the view, and set ``changed`` if the switches differ.

        If the stores do not answer, the view is kept until it is `_JOURNAL_MAX_AGE_S` old, and then becomes unknown.
        """
        now = self._deps.clock.monotonic
        try:
            switches = await self._deps.journal.read()
        except Unavailable as error:
            if self.read_at is None or now() - self.read_at > _JOURNAL_MAX_AGE_S:
                self.switches = self.active = None
                self._log_once("journal", f"the journal of switches cannot be read: {error.message}")
            return
        self.read_at = now()
        if switches != self.switches:
            self.switches, self.active = switches, switches.active(self._deps.journal.primary_site)
            self._log_once.forget("journal")
            self.changed.set()
