"""`threefold records watch`: reports mass changes."""

from __future__ import annotations

import os
from contextlib import suppress
from functools import cache, partial
from typing import Final

from threefold.cli.records.options import WatchOptions
from threefold.cli.records.repeated_options import command_options
from threefold.cli.shared.common import ask_opener, execute, until_signal
from threefold.cli.shared.store_reload import StoreReload
from threefold.features.undo.alerts.log_watcher import WATCHING, WatchHealth, WatchSetup, watch_log
from threefold.features.undo.live_database import audit_trail, live_database
from threefold.features.undo.log.alert_rules import AlertRules
from threefold.features.undo.undo_health import MassChangeSender
from threefold.features.undo.undo_session import RoleLogin
from threefold.health.alerts.alerts_wiring import channels_of, check_secrets
from threefold.health.monitor.endpoint import serve_metrics
from threefold.kernel.clock import SystemClock
from threefold.kernel.errors import BadInput, Unavailable
from threefold.kernel.machine.malloc import return_entries_if_memory_is_short, return_large_blocks
from threefold.kernel.machine.out_of_memory import give_way_for_memory
from threefold.kernel.machine.resources import is_memory_short
from threefold.kernel.process.tasks import first_to_end
from threefold.kernel.report import log_event
from threefold.protect.components import Components, open_parts
from threefold.protect.guard.guard_wiring import guard_files
from threefold.settings.price_table import terms_of
from threefold.settings.sections.sections import Settings, load

_NICENESS: Final = 10
_STANDING_POLL_S: Final = 5.0


def watch(given: WatchOptions) -> None:
    settings = given.settings
    os.nice(_NICENESS)
    return_large_blocks()
    return_entries_if_memory_is_short()
    if is_memory_short():
        give_way_for_memory()  # no save waits for the watcher, and the next one continues at its position
    execute(until_signal(_monitored(given, settings.system.name)), given.output, logs=True)
    given.output.result({"stopped": True}, "stopped")


async def _monitored(given: WatchOptions, name: str) -> None:
    health = WatchHealth(SystemClock())
    async with serve_metrics("records-watch", name, given.metrics_listen, log_event) as endpoint:
        with endpoint.publishing(lambda: [WATCHING.of(not health.not_ready())], health.not_ready, system=name):
            await _watch(given, health)


async def _watch(given: WatchOptions, health: WatchHealth) -> None:
    """Read settings and keys again whenever the watcher returns: a store or the master key may have been replaced."""
    settings, opener, ask = given.settings, given.opener, cache(ask_opener)
    while True:
        if guard_files(settings).successor():
            health.trouble = "not watching: this primary was replaced"
            log_event(health.trouble)
            await _until(settings, is_replaced=False)
            health.trouble = ""
        try:
            async with open_parts(settings, opener=opener, ask=ask, verb="watch") as parts:
                # The log of a replaced machine is production's, whose watcher reports its changes.
                watching = first_to_end(watch_log(_setup(parts, given), health), _until(settings, is_replaced=True))
                await StoreReload(given.config, settings).run(watching, parts)
        except Unavailable as error:
            log_event("cannot check for mass changes", level="warning", **error.for_log())
            await SystemClock().sleep(settings.alerts.interval.total_seconds())
        with suppress(BadInput):  # the file may be in an editor
            settings = load(given.config)


async def _until(settings: Settings, *, is_replaced: bool) -> None:
    """Wait until the folder says that its primary has a successor, or no longer says so."""
    while (guard_files(settings).successor() is not None) != is_replaced:
        await SystemClock().sleep(_STANDING_POLL_S)


def _setup(parts: Components, given: WatchOptions) -> WatchSetup:
    check_secrets(parts.settings)
    alerts, channels = parts.settings.alerts, channels_of(parts.settings)
    prices = {store: each.write_price for store, each in terms_of(parts.settings).items() if each.charges}
    return WatchSetup(
        parts.stores,
        parts.keyring,
        parts.clock,
        log_event,
        partial(live_database, parts, given.database, None if given.role is None else RoleLogin(given.role)),
        AlertRules.of(alerts),
        MassChangeSender(parts.settings.system.name, channels).send if channels else None,
        alerts.interval.total_seconds(),
        audit_trail(parts).readable_entries,
        command_options(given),
        max(sorted(prices), key=prices.__getitem__, default=""),
    )
