"""`threefold console --with-plan`: the work of `threefold plan serve` in the console's process."""

from __future__ import annotations

import socket
from contextlib import suppress

from threefold.cli.console.options import ConsoleOptions
from threefold.cli.shared.running_plan import RunningPlan
from threefold.features.console.console_state import RunningConsole
from threefold.features.console.plan_site import plan_site_of
from threefold.health.monitor.endpoint import parse_address
from threefold.kernel.errors import BadInput, ThreefoldError
from threefold.settings.web_listener import certificate_of, listener_of
from threefold.ui.web import web_server


def add_plan(console: RunningConsole, given: ConsoleOptions) -> None:
    """The service and the link fail separately: with a busy port, the plan is still saved. Raises BadInput."""
    if given.all_systems:
        raise BadInput("--with-plan and --all exclude each other", hint="run `threefold plan serve` for each system")
    settings, own, metrics = given.settings, given.settings.plan, parse_address(given.metrics_listen)
    system = console.systems.named(settings.system.name)
    running = RunningPlan(given.config, settings, system.opener)
    console.resources.push_async_callback(running.close)
    bound: list[socket.socket] = []  # before the console reports that it is ready
    with suppress(ThreefoldError):
        bound.append(console.resources.enter_context(listener_of(own, own.listen)))

    async def keep_plan() -> None:
        if not running.opened.is_set():
            await running.open(system.settings)
            plan_site_of(console, system).running = lambda: running.service.site
        async with running.metrics(metrics.host if metrics else "off"):
            await running.run()

    async def answer_link() -> None:
        with bound.pop() if bound else listener_of(own, own.listen) as listener:
            certificate = certificate_of(own, settings.folder)
            await running.opened.wait()
            await web_server.serve_until_cancelled(running.application(), listener, certificate)

    console.also.update({"the plan's service": keep_plan, "the server for the plan's link": answer_link})
