"""`threefold plan serve`: keeps the plan in the stores, and serves it with the incidents at the second site."""

from __future__ import annotations

from contextlib import AsyncExitStack
from functools import cache, partial

from threefold.cli.plan.options import PlanServeOptions
from threefold.cli.shared.common import ask_opener, execute, settings_for_disaster
from threefold.cli.shared.output import Output
from threefold.cli.shared.running_plan import RunningPlan
from threefold.features.plan.plan_overview import way_to_plan
from threefold.host.systemd.notify import notify_ready
from threefold.settings.web_listener import certificate_of, listener_of
from threefold.ui.web import web_server


def serve(given: PlanServeOptions) -> None:
    execute(_serve(given), given.output, logs=True, ready=False)
    given.output.result({"stopped": True}, "the plan is no longer served")


async def _serve(given: PlanServeOptions) -> None:
    settings = settings_for_disaster(given.config, given.output)
    own = settings.plan
    certificate = certificate_of(own, settings.folder)
    if settings.crm is None:
        given.output.warn(f"only incidents and calls are served; {way_to_plan(settings.desk.url)}")
    async with AsyncExitStack() as stack:
        listener = stack.enter_context(listener_of(own, given.listen or own.listen))
        running = RunningPlan(given.config, settings, given.opener, cache(ask_opener))
        stack.push_async_callback(running.close)
        await running.open(settings)
        await stack.enter_async_context(running.metrics(given.metrics_listen))
        address = web_server.url_of(listener).removeprefix("http://")
        announce = partial(_announce, given.output, address, own.url(address))
        await web_server.serve_http(running.application(), listener, announce, running.run, certificate)


def _announce(output: Output, address: str, url: str) -> None:
    notify_ready()
    text = f"the plan is served at {url}; `threefold plan link` prints the link with its secret"
    output.result({"listening": address, "url": url}, text)
