"""Repeats a measurement of the active site while this process leads, for the alerts and the state.

The core watches the primary's archiver in this way, and the optional features add their watches.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import Final

from threefold.health.facts.fact_table import ARCHIVER, ARCHIVES
from threefold.health.facts.store_access import StoreAccess
from threefold.health.rules.judgement import Copy
from threefold.kernel.clock import Clock
from threefold.kernel.errors import ThreefoldError
from threefold.kernel.output.finding import Finding

SITE_INTERVAL_S: Final = 20.0  # the longest interval for a fault of a site


@dataclass(frozen=True, slots=True, kw_only=True)
class LedSite:
    """The active site, as its leader knows it."""

    name: str
    access: StoreAccess
    conninfo: Callable[[], str]  # of the primary; raises BadInput
    idle_since: float  # the monotonic time since which the leader is idle; infinite if it is not
    archives: bool  # the primary may have an archiver of its own


@dataclass(frozen=True, slots=True)
class Watched:
    """The result of one measurement. It is empty if that is unknown.

    A fault in ``findings`` raises an alert and degrades the state, unless the settings accept it. ``alerts`` only raise
    alerts, because the judgement takes their faults from ``copy``.
    """

    findings: Sequence[Finding] = ()
    alerts: Sequence[Finding] = ()
    copy: Copy | None = None


class LeaderWatch(ABC):
    """One repeated measurement. ``name`` is for the log, and ``newest`` is empty unless this process leads."""

    def __init__(self, name: str, interval_s: float) -> None:
        self.name = name
        self.interval_s = interval_s
        self.newest = Watched()

    @abstractmethod
    async def measure(self, site: LedSite) -> Watched:
        """Measure once. After a ThreefoldError, the result is unknown."""

    async def run(self, led_site: Callable[[], LedSite | None], clock: Clock) -> None:
        """Keep ``newest`` up to date, until cancelled. ``led_site`` returns None while this process does not lead."""
        try:
            while True:
                found = Watched()
                if site := led_site():
                    with suppress(ThreefoldError):
                        found = await self.measure(site)
                self.newest = replace(found, findings=[self._if_repeated(each) for each in found.findings])
                await clock.sleep(self.interval_s)
        finally:
            self.newest = Watched()

    def _if_repeated(self, finding: Finding) -> Finding:
        """Let the alert wait for a second measurement, because one may fall into a restart."""
        return replace(finding, min_delay_s=1.5 * self.interval_s) if finding.is_fault else finding


class ArchiverWatch(LeaderWatch):
    """Watches whether the primary's own archiver fails. That leaves the protection intact, but fills the disk."""

    def __init__(self, refresh_s: float) -> None:
        super().__init__("the state of the archiver", min(refresh_s, SITE_INTERVAL_S))

    async def measure(self, site: LedSite) -> Watched:
        if not site.archives:
            return Watched([ARCHIVES])
        archiver = await ARCHIVER.read(site.conninfo(), timeout_s=5)
        return Watched(archiver.findings)
