"""Runs a long-running verb for one system or, with ``--all``, for every system of this host."""

from __future__ import annotations

import asyncio
import gc
import signal
from collections.abc import Awaitable, Callable
from functools import partial
from pathlib import Path
from typing import Final

from threefold.cli.shared.common import execute, on_signal, with_hangup
from threefold.cli.shared.find_settings import all_systems
from threefold.cli.shared.options import ResidentOptions
from threefold.features.registered import FEATURES
from threefold.health.monitor.monitor_wiring import Monitors, monitoring
from threefold.kernel.clock import SystemClock
from threefold.kernel.machine.open_files import raise_open_file_limit
from threefold.settings.sections.sections import Settings
from threefold.storage.stores.connecting.connection_policy import CallerRole

MonitoredWork = Callable[["Monitors", "Settings", Path, "asyncio.Event"], Awaitable[None]]

# Above the number of objects that the requests of all systems hold at one time. Otherwise these reach the oldest
# generation, whose collection delays the commits of every system.
_GC_THRESHOLD: Final = 20_000


def serve_systems(verb: str, work: MonitoredWork, given: ResidentOptions) -> None:
    """Run ``work`` until SIGTERM or Ctrl-C."""
    if not given.all_systems:
        execute(
            _serve_one(verb, work, given.settings, given.config, given.metrics_listen),
            given.output,
            logs=True,
            role=CallerRole.URGENT,
        )
        return
    all_systems()  # an empty folder is an error at the start, but not at a reload
    raise_open_file_limit()
    gc.set_threshold(_GC_THRESHOLD)
    execute(_serve_all(verb, work, given.metrics_listen), given.output, logs=True, role=CallerRole.URGENT)


async def _serve_one(verb: str, work: MonitoredWork, found: Settings, config: Path, listen: str | None) -> None:
    async with monitoring(verb, found.system.name, listen, FEATURES) as monitors:
        await work(monitors, found, config, on_signal(*with_hangup()))


async def _serve_all(verb: str, work: MonitoredWork, listen: str | None) -> None:
    from threefold.host.serving.many_systems import Supervisor  # noqa: PLC0415 - after the lean import of structlog

    async with monitoring(verb, None, listen, FEATURES) as monitors:
        supervisor = Supervisor(all_systems, partial(work, monitors), monitors.system, SystemClock())
        await supervisor.run(stop=on_signal(), reload=on_signal(signal.SIGHUP))
