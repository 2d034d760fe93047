"""What the parts of a site's agent share: their dependencies, their log, and the journal as the agent last read it."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Final

from threefold.features.failover.detection.diagnosis_rules import FailoverTimeouts
from threefold.features.failover.detection.monitor import Monitor
from threefold.features.failover.failover_policy import FailoverPolicy
from threefold.features.failover.switching.standby_manager import StandbyManager
from threefold.features.failover.switching.switch import SwitchDeps
from threefold.kernel.clock import Clock
from threefold.kernel.crypto.keys import Keyring
from threefold.kernel.errors import Unavailable
from threefold.kernel.report import Report
from threefold.protect.sites.switch_journal import SwitchJournal
from threefold.protect.sites.switch_steps import Active, Switch, Switches
from threefold.storage.stores.store import ObjectStore

# The last journal contents are discarded when the journal has been unreadable for longer than this.
_JOURNAL_MAX_AGE_S: Final = 3.0


@dataclass(frozen=True, slots=True)
class AgentSite:
    """The agent's site, and the DSN by which other sites reach its PostgreSQL (without the password)."""

    site: str
    dsn: str
    host: str
    machine: str


@dataclass(frozen=True, slots=True)
class AgentDeps:
    """The dependencies of an agent."""

    place: AgentSite
    stores: Mapping[str, ObjectStore]
    keyring: Keyring
    clock: Clock
    report: Report
    journal: SwitchJournal
    standby_manager: StandbyManager
    watch: Monitor
    timeouts: FailoverTimeouts
    policy: FailoverPolicy
    hands: SwitchDeps  # the dependencies of a switch to this site
    others: tuple[str, ...]  # the names of the other sites
    follow: Callable[[Active], str | None]  # the DSN by which this site's standby streams from the active site
    hosts_of: Callable[[Active], str]  # the DSN with all hosts of the active site; empty if it is unknown


class OnceLog:
    """A log for loops that meet the same problem in every round. It writes a message only when the message changes."""

    def __init__(self, report: Report) -> None:
        self._report = report
        self._last_logged: dict[str, str] = {}

    def __call__(self, about: str, sentence: str, hint: str = "", *, waits: bool = False) -> None:
        """Log ``sentence`` as a warning, unless it is the last message that was logged on the topic ``about``.

        With ``waits``, the level is info: the agent waits for something expected, such as the first snapshot.
        """
        if self._last_logged.get(about) != sentence:
            self._last_logged[about] = sentence
            self._report(sentence, level="info" if waits else "warning", **({"hint": hint} if hint else {}))

    def forget(self, about: str) -> None:
        """Clear the last message on the topic ``about``, so that the problem is logged again if it returns."""
        self._last_logged.pop(about, None)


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
