"""`threefold sentinel`: monitors the sites and the stores, and publishes a report. It takes no decisions.

Any number of sentinels may run: at the primary's site, next to the CRM, at a third site. They let an agent distinguish
a network failure from a site failure, which look the same from a single place. A sentinel keeps no state and can be
killed at any time: its report then stops changing, and readers treat it as silent.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from typing import Final

from threefold.features.failover.detection.monitor import Monitor
from threefold.kernel.report import Report as LogReport
from threefold.protect.sites.monitor_report import (
    MonitorReport,
    PostgresObservation,
    ProbeResult,
    ServerCondition,
    WriteWait,
)

_LOG_INTERVAL_S: Final = 1.0


async def run_sentinel(watch: Monitor, log: LogReport, stop: asyncio.Event) -> None:
    """Publish reports and log every change, until ``stop`` is set."""
    reported: dict[str, str] = {}
    async with watch:
        vantage = watch.vantage
        log("watching", sentinel=vantage.name, site=vantage.site)
        while not stop.is_set():
            for what, text, well in changes(watch.report(), reported):
                log(f"{what}: {text}", level="info" if well else "warning")
            try:
                async with asyncio.timeout(_LOG_INTERVAL_S):
                    await stop.wait()
            except TimeoutError:
                continue


def changes(report: MonitorReport, reported: dict[str, str]) -> Iterator[tuple[str, str, bool]]:
    """Yield each component whose status has changed since it was last logged, and update ``reported``.

    ``reported`` has the last status text of each component. An item is the component, its new status text, and whether
    it is healthy.
    """
    seen = {f"PostgreSQL at {site}": _of_primary(primary) for site, primary in report.sites.items()}
    seen |= {f"store {name}": _of_store(word) for name, word in report.stores.items()}
    seen["the protection service"] = _of_draas(report.draas.seen, report.draas.state)
    for what, (text, well) in seen.items():
        if text and text != reported.get(what):
            reported[what] = text
            yield what, text, well


def _of_primary(seen: PostgresObservation) -> tuple[str, bool]:
    """Return a PostgreSQL server's status text for the log, "" if it is unknown, and whether it is healthy."""
    if seen.sql is ProbeResult.OK and seen.write is ProbeResult.SILENT:
        waits = {WriteWait.STORES: "the stores", WriteWait.DISK: "its disk"}.get(seen.waits, "something")
        return f"answers, but a save waits for {waits}", False
    if seen.sql is ProbeResult.OK:
        return ("answers as a standby" if seen.condition is ServerCondition.STANDBY else "answers"), True
    if seen.sql is ProbeResult.REFUSED:
        states = {
            ServerCondition.STARTING: "is starting or recovering",
            ServerCondition.FULL: "has no connection left",
            ServerCondition.SHUT_TO_US: "rejects the login of the monitor",
            ServerCondition.FOREIGN: "is another database system",
        }
        return states.get(seen.condition, "refuses connections"), False
    if seen.process is ProbeResult.REFUSED:
        return "is not running: its host refuses connections", False
    if seen.host is ProbeResult.OK:
        return ("hangs: its host answers", False) if seen.sql is ProbeResult.SILENT else ("", False)
    if seen.host in {ProbeResult.SILENT, ProbeResult.FAILED}:
        return "is unreachable: its host does not answer", False
    return "", False


def _of_store(seen: ProbeResult) -> tuple[str, bool]:
    """Return a store's status text for the log, "" if it is unknown, and whether the store is healthy."""
    # One text for both: an unreachable store alternates between them, as each request first hangs and then fails.
    if seen in {ProbeResult.SILENT, ProbeResult.FAILED}:
        return "does not answer, or only with errors", False
    return ("answers", True) if seen is ProbeResult.OK else ("", False)


def _of_draas(seen: ProbeResult, state: str) -> tuple[str, bool]:
    """Return the DRaaS server's status text for the log, "" if it is unknown, and whether it is healthy."""
    states = {ProbeResult.OK: f"is {state}", ProbeResult.SILENT: "is silent", ProbeResult.REFUSED: "was stopped"}
    return states.get(seen, ""), seen is ProbeResult.OK and state == "streaming"
