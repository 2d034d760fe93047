"""`threefold sentinel`: an additional monitor, on any machine."""

from __future__ import annotations

import asyncio
import re
import socket
from functools import partial
from pathlib import Path
from typing import Annotated

import typer

from threefold.assembly import telemetry
from threefold.assembly.bootstrap.components import conninfo_of, open_parts
from threefold.assembly.bootstrap.monitoring import Monitors
from threefold.assembly.settings.sections import Settings
from threefold.assembly.settings.values import duration
from threefold.cli.shared.metrics_option import MetricsListen
from threefold.cli.shared.options import CONFIG, AllSystems, Config, Json, Quiet
from threefold.cli.shared.output import Output
from threefold.cli.shared.systems import serve_systems
from threefold.engine.failover.detection.monitor import Monitor, MonitoredSite, MonitorId
from threefold.engine.failover.detection.sentinel import run_sentinel
from threefold.kernel.errors import BadInput

_NAME = re.compile(r"[a-z0-9][a-z0-9-]{0,62}")


def sentinel(
    name: Annotated[
        str | None,
        typer.Option(help="A unique name, which diagnoses show. Default: the name of this host.", metavar="NAME"),
    ] = None,
    site: Annotated[
        str | None,
        typer.Option(
            help="The site where it runs. Default: the primary's site if the primary's data folder is on this machine, "
            "otherwise a third site.",
            metavar="SITE",
        ),
    ] = None,
    every: Annotated[
        str, typer.Option(help="The interval of its reports to the stores, from 200ms to 10s.", metavar="DURATION")
    ] = "1s",
    writes: Annotated[
        str,
        typer.Option(
            help="The interval of empty test commits on the active primary; 0s disables them.", metavar="DURATION"
        ),
    ] = "10s",
    all_systems: AllSystems = False,
    metrics_listen: MetricsListen = None,
    config: Config = CONFIG,
    as_json: Json = False,
    quiet: Quiet = False,
) -> None:
    """Monitor the primary, the DRaaS server and the stores from this machine, and report to the stores.

    Runs until it receives SIGTERM or Ctrl-C. It decides nothing; its reports let the failure detector distinguish a
    failed site from a broken connection. Run one at the primary's site and one at a third site.

    With --all, one process monitors every system of this host. SIGHUP applies new, changed and removed settings files.

    [bold]Example:[/] threefold sentinel --name office-door --site karachi-office
    """
    output = Output(as_json, quiet)
    name = name or _host_name()
    if _NAME.fullmatch(name) is None:
        raise BadInput(
            f"invalid sentinel name {name!r}", hint="use lower-case letters, digits and hyphens: --name office-1"
        )
    period, write_period = _seconds("--every", every), _seconds("--writes", writes)
    if not 0.2 <= period <= 10:
        raise BadInput(
            "invalid --every: it must be from 200ms to 10s",
            hint="without a report for a few seconds, a sentinel counts as silent",
        )
    work = partial(_sentinel, name=name, site=site, period=period, writes=write_period)
    serve_systems("sentinel", work, None if all_systems else config, metrics_listen, output)
    output.result({"stopped": True, "sentinel": name}, f"the sentinel {name} has stopped")


async def _sentinel(
    monitors: Monitors,
    found: Settings,
    _config: Path,
    stop: asyncio.Event,
    *,
    name: str,
    site: str | None,
    period: float,
    writes: float,
) -> None:
    site = _local_site(found) if site is None else site
    async with monitors.observing(found, open_parts(found, verb="sentinel")) as (parts, feed):
        targets = [
            MonitoredSite(each.name, conninfo_of(found, each.dsn), each.data_dir if _is_here(each.data_dir) else None)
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
        )
        monitor.report_leader_to(feed)
        await run_sentinel(monitor, telemetry.report, stop)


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


def _seconds(option: str, text: str) -> float:
    try:
        return duration(text).total_seconds()
    except ValueError as error:
        raise BadInput(f"{option}: {error}") from None
