"""`threefold records watch`: reports mass changes."""

from __future__ import annotations

import asyncio
import os
import signal
from contextlib import suppress
from functools import cache, partial
from typing import Final

from threefold.assembly import telemetry
from threefold.assembly.bootstrap.alerts import channels_of, check_secrets
from threefold.assembly.bootstrap.components import Components, open_parts
from threefold.assembly.bootstrap.undo import audit_trail, live_database
from threefold.assembly.settings.sections import Settings, load
from threefold.cli.records.common import Database, command_options
from threefold.cli.shared.common import ask_opener, execute
from threefold.cli.shared.metrics_option import MetricsListen
from threefold.cli.shared.options import KeyOptions, opens_the_stores
from threefold.engine.undo.alerts.rules import AlertRules
from threefold.engine.undo.alerts.watcher import WatchHealth, WatchSetup, watch_log
from threefold.kernel.clock import SystemClock
from threefold.kernel.errors import BadInput, Unavailable
from threefold.kernel.malloc import return_large_blocks
from threefold.operations.monitoring.channels import MassChangeSender
from threefold.operations.monitoring.endpoint import serve_metrics
from threefold.operations.monitoring.system_metrics import WATCHING

_NICENESS: Final = 10


@opens_the_stores
def watch(given: KeyOptions, database: Database = None, metrics_listen: MetricsListen = None) -> None:
    """Report each mass change to the log, to `threefold status` and by webhook or e-mail, with its undo command.

    By default, a mass change is a transaction that updates or deletes 1,000 rows, or 50 rows and 5 % of a table, or
    that truncates or drops a table. This process reads the stores, so commits do not wait for it. It runs until it
    receives SIGTERM or Ctrl-C, and continues at the same position after a restart.

    [bold]Example:[/] threefold records watch
    """
    settings = given.settings()
    os.nice(_NICENESS)
    return_large_blocks()
    execute(_watch_until_signal(given, settings, database, metrics_listen), given.output, logs=True)
    given.output.result({"stopped": True}, "stopped")


async def _watch_until_signal(given: KeyOptions, settings: Settings, database: str | None, listen: str | None) -> None:
    name, health = settings.system.name, WatchHealth(SystemClock())

    async def monitored() -> None:
        async with serve_metrics("records-watch", name, listen, telemetry.report) as endpoint:
            with endpoint.publishing(lambda: [WATCHING.of(not health.not_ready())], health.not_ready, system=name):
                await _watch(given, settings, database, health)

    task = asyncio.create_task(monitored())
    for number in (signal.SIGTERM, signal.SIGINT):
        asyncio.get_running_loop().add_signal_handler(number, task.cancel)
    with suppress(asyncio.CancelledError):
        await task


async def _watch(given: KeyOptions, settings: Settings, database: str | None, health: WatchHealth) -> None:
    """Read settings and keys again whenever the watcher returns: a store or the master key may have been replaced."""
    opener, ask = given.opener(), cache(ask_opener)
    while True:
        try:
            async with open_parts(settings, opener=opener, ask=ask, verb="watch") as parts:
                await watch_log(_setup(parts, database, command_options(given, database)), health)
        except Unavailable as error:
            telemetry.report("cannot check for mass changes", level="warning", reason=error.message, hint=error.hint)
            await SystemClock().sleep(settings.alerts.interval.total_seconds())
        with suppress(BadInput):  # the file may be in an editor
            settings = load(given.config)


def _setup(parts: Components, database: str | None, options: str) -> WatchSetup:
    check_secrets(parts.settings)
    alerts, channels = parts.settings.alerts, channels_of(parts.settings)
    return WatchSetup(
        parts.stores,
        parts.keyring,
        parts.clock,
        telemetry.report,
        partial(live_database, parts, database),
        AlertRules(alerts.rows, alerts.table_rows, alerts.table_percent, alerts.ignore),
        MassChangeSender(parts.settings.system.name, channels).send if channels else None,
        alerts.interval.total_seconds(),
        audit_trail(parts).readable_entries,
        options,
    )
