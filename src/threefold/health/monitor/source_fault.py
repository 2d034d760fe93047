"""The fault of a managed database's copy. The DRaaS server measures it, and so notices a dead `source run`."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING, Final

from threefold.kernel.clock import Clock
from threefold.kernel.output.finding import Finding, Severity

if TYPE_CHECKING:  # loaded only with [source]
    from threefold.features.managed_database.assessment import CopyCondition

_FAULT: Final = "source"


class SourceFault:
    """Watches the copy of a managed database for faults. ``measure`` returns the copy's condition at a site."""

    def __init__(self, measure: Callable[[str], Awaitable[CopyCondition]], interval_s: float) -> None:
        self.findings: list[Finding] = []
        self.copy: CopyCondition | None = None
        self._measure = measure
        self._interval_s = interval_s

    async def run(self, led_site: Callable[[], str | None], clock: Clock) -> None:
        """Measure the copy's condition periodically into ``findings``, until cancelled.

        ``led_site`` returns the active site, or None while this process does not lead.
        """
        try:
            while True:
                site = led_site()
                self.copy = None if site is None else await self._measure(site)
                self.findings = [self._finding(self.copy.faults)] if self.copy else []
                await clock.sleep(self._interval_s)
        finally:
            self.findings, self.copy = [], None

    def _finding(self, faults: tuple[Finding, ...]) -> Finding:
        if not faults:
            return Finding(_FAULT, Severity.OK, "the copy of the managed database has no fault any more")
        text, remedy = f"managed database: {faults[0].text}", faults[0].remedy or "threefold source status"
        # A single measurement may fall into an ordinary migration.
        return Finding(_FAULT, faults[0].severity, text, remedy, min_delay_s=2 * self._interval_s)
