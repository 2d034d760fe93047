"""`threefold sentinel`: an additional monitor, on any machine."""

from __future__ import annotations

import asyncio
import re
import socket
from functools import partial
from pathlib import Path

from threefold.cli.sentinel.options import SentinelOptions
from threefold.cli.shared.common import seconds_of
from threefold.cli.shared.serve_systems import serve_systems
from threefold.cli.shared.store_reload import StoreReload
from threefold.features.failover.detection.monitor import Monitor, MonitoredSite, MonitorId
from threefold.features.failover.detection.sentinel import run_sentinel
from threefold.health.monitor.monitor_wiring import Monitors
from threefold.kernel.errors import BadInput
from threefold.kernel.report import log_event
from threefold.protect.components import calm_gate, conninfo_of, open_parts
from threefold.protect.sites.monitor_report import REPORT_INTERVAL_S
from threefold.settings.sections.sections import Settings

_NAME = re.compile(r"[a-z0-9][a-z0-9-]{0,62}")


def sentinel(given: SentinelOptions) -> None:
    name = given.name or _host_name()
    if _NAME.fullmatch(name) is None:
        raise BadInput(
            f"invalid sentinel name {name!r}", hint="use lower-case letters, digits and hyphens: --name office-1"
        )
    period, write_period = seconds_of("--every", given.every), seconds_of("--writes", given.writes)
    if not 0.2 <= period <= 10:
        raise BadInput(
            "invalid --every: it must be from 200ms to 10s",
            hint="without a report for a few seconds, a sentinel counts as silent",
        )
    work = partial(_sentinel, name=name, site=given.site, period=period, writes=write_period)
    serve_systems("sentinel", work, given)
    given.output.result({"stopped": True, "sentinel": name}, f"the sentinel {name} has stopped")


async def _sentinel(
    monitors: Monitors,
    found: Settings,
    config: Path,
    stop: asyncio.Event,
    *,
    name: str,
    site: str | None,
    period: float,
    writes: float,
) -> None:
    site = _local_site(found) if site is None else site
    reload = StoreReload(config, found)
    while True:
        async with monitors.observing(found, open_parts(found, verb="sentinel")) as (parts, feed):
            targets = [
                MonitoredSite(
                    each.name, conninfo_of(found, each.dsn), each.data_dir if _is_here(each.data_dir) else None
                )
                for each in found.sites()
            ]
            monitor_id = MonitorId(name, site, parts.clock.new_id())
            monitor = Monitor(
                monitor_id,
                targets,
                parts.stores,
                parts.keyring,
                parts.clock,
                publishes=True,
                reads_reports=False,
                write_period_s=writes,
                period_s=period,
                gate=calm_gate(parts) if period >= REPORT_INTERVAL_S else None,
            )
            monitor.report_leader_to(feed)
            reloaded = await reload.run(run_sentinel(monitor, log_event, stop), parts)
        if reloaded is None:
            return
        found = reloaded


def _local_site(found: Settings) -> str:
    """The primary's site if its data folder is on this machine, otherwise empty: a third site."""
    primary_site = found.sites()[0]
    return primary_site.name if _is_here(primary_site.data_dir) else ""


def _is_here(data_dir: Path | None) -> bool:
    try:
        return data_dir is not None and data_dir.exists()
    except OSError:  # it exists, but this user cannot read the folder above it
        return True


def _host_name() -> str:
    return re.sub(r"[^a-z0-9-]+", "-", socket.gethostname().lower()).strip("-")[:63]
