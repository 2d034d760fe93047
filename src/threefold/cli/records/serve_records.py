"""`threefold records serve`: the steps of `threefold records` as pages, and as an API for the CRM."""

from __future__ import annotations

import secrets
import socket
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from functools import cache, partial

import psutil

from threefold.cli.records.options import RecordsServeOptions
from threefold.cli.shared.common import ask_opener, execute
from threefold.cli.shared.output import Output
from threefold.features.undo.records_service import RecordsService
from threefold.features.undo.undo_session import RoleLogin
from threefold.features.undo.undo_wiring import open_records
from threefold.features.undo.web import records_app, records_jobs
from threefold.features.undo.web.records_jobs import OnDemandService
from threefold.health.monitor.endpoint import serve_metrics
from threefold.host.systemd.notify import notify_ready
from threefold.kernel.clock import SystemClock
from threefold.kernel.errors import BadInput
from threefold.kernel.report import log_event
from threefold.postgres.conninfo import database_name
from threefold.protect.components import open_parts
from threefold.settings.sections.sections import Settings, load
from threefold.ui.web import web_server


def serve(given: RecordsServeOptions) -> None:
    execute(_serve(given), given.output, logs=True, ready=False)


async def _serve(given: RecordsServeOptions) -> None:
    settings, listen, api_only = given.settings, given.listen, given.api_only
    database = given.database or (database_name(settings.records.dsn) if settings.records.dsn else None)
    page_path = None if api_only else secrets.token_hex(16)
    keys = records_app.AccessSecrets(page_path, _api_token(settings, database, given.output, required=api_only))
    service = _service(given, database)
    runner = records_jobs.JobRunner(service, SystemClock(), log_event, database)
    operator = f"{psutil.Process().username()}@{socket.gethostname()} (pages)"
    name = settings.system.name
    application = records_app.create_app(runner, keys, system=name, operator=operator)
    any_port = listen is None and keys.api_token is None  # `threefold up` may use the configured one
    with web_server.listen_on_loopback(listen or settings.records_listen, or_free_port=any_port) as listener:
        url = web_server.url_of(listener)
        try:
            await service.get()  # reports invalid keys, and prompts for the passphrase, at the start
            announce = partial(_announce, given.output, url, page_path)
            async with serve_metrics("records-serve", name, given.metrics_listen, log_event) as endpoint:
                with endpoint.publishing(runner.samples, lambda: "", system=name):
                    await web_server.serve_http(application, listener, announce, runner.run_cleanup)
        finally:
            await runner.stop()
            await service.close()


def _service(given: RecordsServeOptions, database: str | None) -> OnDemandService:
    opener, ask_once = given.opener, cache(ask_opener)
    login = None if given.role is None else RoleLogin(given.role)

    @asynccontextmanager
    async def open_service() -> AsyncIterator[RecordsService]:
        async with (
            open_parts(load(given.config), opener=opener, ask=ask_once, verb="records") as parts,
            open_records(parts, database, login) as records,
        ):
            yield records

    return OnDemandService(open_service)


def _api_token(settings: Settings, database: str | None, output: Output, *, required: bool) -> str | None:
    """Return the token of the records API, or None to turn the API off.

    The API needs one database, so that the CRM's administrators reach no other one.
    """
    reference = settings.records_token
    if reference is None:
        if required:
            raise BadInput("[records] token is required for --api-only", hint="see docs/reference/records-api.md")
        return None
    if not database:
        hint = "add --database NAME, or set [records] dsn"
        if required:
            raise BadInput("the API must be limited to one database", hint=hint)
        output.note(f"the API for the CRM is off; to turn it on, {hint}")
        return None
    return records_app.checked_token(settings.secret(reference))


def _announce(output: Output, url: str, page_path: str | None) -> None:
    notify_ready()
    facts = {"listening": url.removeprefix("http://"), "url": f"{url}/{page_path}" if page_path else None}
    if page_path is None:
        output.result(facts, f"the API for the CRM is at {url}")
    else:
        output.result(facts, "Open this link, and keep it secret:", f"  {facts['url']}", "Ctrl-C stops the server.")
