"""`threefold plan serve`: keeps the plan in the stores, and serves it with the incidents at the second site."""

from __future__ import annotations

import asyncio
from contextlib import AsyncExitStack
from functools import cache, partial
from typing import Final

from threefold.assembly.bootstrap.components import open_parts, store_configs
from threefold.assembly.bootstrap.offsite_plan import open_service
from threefold.assembly.bootstrap.web import certificate_of, listener_of
from threefold.assembly.settings.sections import Settings
from threefold.cli.plan.options import ServeOptions
from threefold.cli.shared.common import ask_opener, execute, settings_for_disaster
from threefold.cli.shared.options import KeyOptions
from threefold.cli.shared.output import Output
from threefold.cli.shared.settings_reload import SettingsReload
from threefold.kernel.clock import SystemClock
from threefold.kernel.errors import BadInput, ThreefoldError
from threefold.kernel.report import log_event
from threefold.operations.monitoring.endpoint import serve_metrics
from threefold.operations.offsite_plan.overview import NEEDS_CRM
from threefold.operations.offsite_plan.service import PlanService
from threefold.operations.offsite_plan.web import app
from threefold.service.notify import notify_ready
from threefold.ui.web import access, server

_REOPEN_PAUSE_S: Final = 10.0


def serve(given: ServeOptions) -> None:
    execute(_serve(given), given.output, logs=True, ready=False)
    given.output.result({"stopped": True}, "the plan is no longer served")


async def _serve(given: ServeOptions) -> None:
    settings = settings_for_disaster(given)
    own, name = settings.plan, settings.system.name
    certificate = certificate_of(own, settings.folder)
    if settings.crm is None:
        given.output.warn(f"only incidents and calls are served; for the plan, {NEEDS_CRM}")
    with listener_of(own, given.listen or own.listen) as listener:
        running = _Running(given, settings)
        try:
            await running.open(settings)
            exposure = access.Exposure(own.public_url, any_host=certificate is not None)
            application = app.create_app(lambda: running.service.site, exposure)
            address = server.url_of(listener).removeprefix("http://")
            announce = partial(_announce, given.output, address, own.url(address))
            async with serve_metrics("plan-serve", name, given.metrics_listen, log_event) as endpoint:
                samples, not_ready = lambda: running.service.samples(), lambda: running.service.not_ready()  # noqa: PLW0108
                with endpoint.publishing(samples, not_ready, system=name):
                    await server.serve_http(application, listener, announce, running.run, certificate)
        finally:
            await running.close()


class _Running:
    """The service. It is opened again when the settings change, or when a store was replaced."""

    service: PlanService

    def __init__(self, given: KeyOptions, settings: Settings) -> None:
        self._settings = settings
        self._opener, self._ask = given.opener, cache(ask_opener)
        self._clock = SystemClock()
        self._reload = SettingsReload(given.config, self._check, self._clock, log_event)
        self._resources = AsyncExitStack()

    async def open(self, settings: Settings) -> None:
        """The previous service stays if this fails."""
        async with AsyncExitStack() as stack:
            opening = open_parts(settings, opener=self._opener, ask=self._ask, verb="plan")
            parts = await stack.enter_async_context(opening)
            self.service = await stack.enter_async_context(open_service(parts, log_event))
            self._settings, previous, self._resources = settings, self._resources, stack.pop_all()
        await previous.aclose()

    async def close(self) -> None:
        await self._resources.aclose()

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
        changes = [
            asyncio.create_task(self._reload.wait(self._settings, lambda: True)),
            asyncio.create_task(self._replaced()),
        ]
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
        store_configs(new)


def _announce(output: Output, address: str, url: str) -> None:
    notify_ready()
    text = f"the plan is served at {url}; `threefold plan link` prints the link with its secret"
    output.result({"listening": address, "url": url}, text)
