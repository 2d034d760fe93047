"""The plan's service in `threefold plan serve` and in `threefold console --with-plan`."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import AsyncExitStack, asynccontextmanager
from functools import partial
from pathlib import Path
from typing import Final

from starlette.types import ASGIApp

from threefold.cli.shared.settings_reload import SettingsReload
from threefold.cli.shared.store_reload import with_tested_logins
from threefold.features.plan.plan_service import PlanService
from threefold.features.plan.plan_wiring import open_service
from threefold.features.plan.web.plan_app import create_app
from threefold.health.monitor.endpoint import serve_metrics
from threefold.kernel.clock import SystemClock
from threefold.kernel.crypto.wrapped_keys import Opener
from threefold.kernel.errors import BadInput, ThreefoldError
from threefold.kernel.report import log_event
from threefold.protect.components import Components, open_parts
from threefold.settings.sections.sections import Settings
from threefold.ui.web.secret_link import Exposure

_REOPEN_PAUSE_S: Final = 10.0


class RunningPlan:
    """Runs the service of the off-site plan in this process.

    ``service`` exists when ``opened`` is set. It is replaced when the settings, the keys or the stores change.
    """

    service: PlanService
    _parts: Components

    def __init__(
        self, config: Path, settings: Settings, opener: Opener | None, ask: Callable[[], Opener | None] = lambda: None
    ) -> None:
        self.opened = asyncio.Event()
        self._settings = settings
        self._opener, self._ask = opener, ask
        self._clock = SystemClock()
        self._reload = SettingsReload(config, self._check, self._clock, log_event)
        self._resources = AsyncExitStack()

    async def open(self, settings: Settings) -> None:
        """The previous service stays if this fails."""
        async with AsyncExitStack() as stack:
            opening = open_parts(settings, opener=self._opener, ask=self._ask, verb="plan")
            parts = await stack.enter_async_context(opening)
            self.service = await stack.enter_async_context(open_service(parts, log_event))
            self._settings, previous, self._resources = settings, self._resources, stack.pop_all()
        self._parts = parts
        self.opened.set()
        await previous.aclose()

    async def close(self) -> None:
        await self._resources.aclose()

    def application(self) -> ASGIApp:
        """Answers the plan's link."""
        own = self._settings.plan
        return create_app(lambda: self.service.site, Exposure(own.public_url, any_host=own.tls_certificate is not None))

    @asynccontextmanager
    async def metrics(self, listen: str | None) -> AsyncIterator[None]:
        name = self._settings.system.name
        samples, not_ready = lambda: self.service.samples(), lambda: self.service.not_ready()  # noqa: PLW0108
        async with serve_metrics("plan-serve", name, listen, log_event) as endpoint:
            with endpoint.publishing(samples, not_ready, system=name):
                yield

    async def run(self) -> None:
        while True:
            settings = await self._run_until_change()
            try:
                await self.open(settings)
            except ThreefoldError as error:
                self.service.replaced.clear()
                self._reload.report_refusal(error)

    async def _run_until_change(self) -> Settings:
        work = asyncio.create_task(self.service.run())
        tested = partial(with_tested_logins, self._parts)
        reloading = self._reload.wait(self._settings, lambda: True, tested, keys=self._parts.keyring)
        changes = [asyncio.create_task(reloading), asyncio.create_task(self._replaced())]
        try:
            await asyncio.wait({work, *changes}, return_when=asyncio.FIRST_COMPLETED)
            if work.done():
                await work
            return next(each.result() for each in changes if each.done())
        finally:
            for task in (work, *changes):
                task.cancel()
            await asyncio.gather(work, *changes, return_exceptions=True)

    async def _replaced(self) -> Settings:
        await self.service.replaced.wait()
        await self._clock.sleep(_REOPEN_PAUSE_S)
        return self._settings

    def _check(self, new: Settings) -> None:
        if (new.system.name, new.plan) != (self._settings.system.name, self._settings.plan):
            raise BadInput(
                "[plan] and [system] name cannot change while the plan is served", hint="restart the command"
            )
