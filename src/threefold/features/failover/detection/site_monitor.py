"""Monitors each host of a site's connection string, and reports the one that represents the site."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from dataclasses import replace

from threefold.features.failover.detection.monitor_report import PostgresObservation, ProbeResult, ServerCondition
from threefold.features.failover.detection.postgres_monitor import PostgresMonitor
from threefold.postgres.hosts import split


class SiteMonitor:
    """Monitors the PostgreSQL of one site, which may have several hosts.

    ``monitor_of`` builds the monitor for the connection string of one host.
    """

    def __init__(self, dsn: str, monitor_of: Callable[[str], PostgresMonitor]) -> None:
        """Build one monitor for each host in ``dsn``. The first host counts as the primary at the start."""
        hosts = split(dsn)
        self._monitors = [monitor_of(each.dsn) for each in hosts] if len(hosts) > 1 else [monitor_of(dsn)]
        self._primary = 0  # the host that last took writes
        self._counted = [0] * len(self._monitors)
        self._answers = 0  # queries that each host answered while it represented the site; the sum only grows

    def expect(self, system_identifier: int) -> None:
        """Tell the monitors which database system is protected, so that they report any other one as foreign."""
        for monitor in self._monitors:
            monitor.expected = system_identifier

    async def run(self) -> None:
        """Probe every host of the site until cancelled."""
        async with asyncio.TaskGroup() as group:
            for monitor in self._monitors:
                group.create_task(monitor.run())

    def seen(self) -> PostgresObservation:
        """Return the observation of the host that currently represents the site, normally its primary."""
        hosts = [monitor.seen() for monitor in self._monitors]
        index = representative(hosts, self._primary)
        if hosts[index].condition is ServerCondition.SERVING:
            self._primary = index
        self._answers += hosts[index].answers - self._counted[index]
        self._counted = [each.answers for each in hosts]
        return replace(hosts[index], answers=self._answers)


def representative(hosts: Sequence[PostgresObservation], primary: int) -> int:
    """Choose the host whose observation represents the whole site, and return its index.

    It is the writable host with the newest timeline. Without one, it is the last known ``primary`` while that runs, and
    otherwise the host that answers best. So a site is lost only when all of its hosts are: a replica that answers may
    still be promoted by its own cluster.
    """

    def rank(index: int) -> tuple[int, bool, bool, bool, bool]:
        """Return the sort key of a host: a writable one with a newer timeline is best, then one that still runs."""
        seen, last = hosts[index], index == primary
        ours = seen.condition is not ServerCondition.FOREIGN
        runs = ours and ProbeResult.OK in {seen.process, seen.sql}
        writable = seen.condition is ServerCondition.SERVING or (last and runs and seen.sql is not ProbeResult.OK)
        return (seen.timeline or 0) if writable else 0, runs and last, runs, ours and seen.host is ProbeResult.OK, last

    return max(range(len(hosts)), key=rank)
