"""What the console knows of a system's plan. It is kept between requests, and sends no request by itself."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import AsyncExitStack
from typing import Final

from threefold.features.console.console_state import RunningConsole
from threefold.features.console.shown_systems import ShownSystem
from threefold.features.plan.plan_wiring import site_of
from threefold.features.plan.site import PlanSite
from threefold.kernel.clock import Clock
from threefold.kernel.errors import Unavailable
from threefold.kernel.report import log_event
from threefold.protect.components import open_parts
from threefold.settings.sections.sections import Settings
from threefold.storage.quorum.membership import StoreReplacedError

_MAX_AGE_S: Final = 600.0  # the keys may have been rotated


class KeptPlanSite:
    """Keeps a system's `PlanSite` open for the console's pages of the off-site plan.

    ``running`` returns the site of the plan's service, if this process runs it.
    """

    def __init__(self, system: ShownSystem, clock: Clock) -> None:
        self.running: Callable[[], PlanSite] | None = None
        self._system = system
        self._clock = clock
        self._site: PlanSite | None = None
        self._settings: Settings | None = None
        self._opened_at = 0.0
        self._resources = AsyncExitStack()
        self._opening = asyncio.Lock()

    async def get(self) -> PlanSite:
        """Return the plan's site, reopened if it is outdated or the settings changed. Raises ThreefoldError."""
        if self.running is not None:
            return self.running()
        async with self._opening:
            settings = self._system.settings
            if self._site is None or settings != self._settings or self._is_outdated(self._site):
                self._site = await self._open(settings)
            return self._site

    def is_only_copy(self) -> bool:
        """Decide whether the plan could not be read again, because the stores did not answer the last time."""
        return self._site is not None and isinstance(self._site.store_problem, Unavailable)

    async def close(self) -> None:
        await self._resources.aclose()

    def _is_outdated(self, site: PlanSite) -> bool:
        """While the stores do not answer, what was read before is the only copy."""
        if isinstance(site.store_problem, StoreReplacedError):
            return True
        is_old = self._clock.monotonic() - self._opened_at > _MAX_AGE_S
        return is_old and not self.is_only_copy()

    async def _open(self, settings: Settings) -> PlanSite:
        async with AsyncExitStack() as stack:
            parts = await stack.enter_async_context(open_parts(settings, opener=self._system.opener))
            site = site_of(parts, log_event, status=self._system.status)
            stack.push_async_callback(site.close)
            previous, self._resources = self._resources, stack.pop_all()
        self._settings, self._opened_at = settings, self._clock.monotonic()
        await previous.aclose()
        return site


def plan_site_of(console: RunningConsole, system: ShownSystem) -> KeptPlanSite:
    def create() -> KeptPlanSite:
        kept = KeptPlanSite(system, console.clock)
        console.resources.push_async_callback(kept.close)
        console.needs.append(kept.is_only_copy)
        return kept

    return console.kept(KeptPlanSite, system.name, create)
