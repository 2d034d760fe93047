"""Watches whether more than one host of the dsn accepts writes."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator
from contextlib import suppress
from typing import Final

from threefold.kernel.clock import Clock
from threefold.kernel.errors import ThreefoldError
from threefold.kernel.output.finding import Finding, Severity
from threefold.kernel.output.metrics import Metric, Sample
from threefold.postgres.host_choice import HostRole, HostState, conflict, writable
from threefold.postgres.hosts import SURVEY_S, HostWatch, has_several

WRITABLE: Final = Metric(
    "threefold_writable_servers",
    "Leader only: the servers of `dsn` that accept writes, which the label `servers` names.",
)
_FAULT: Final = "writable-servers"
_INTERVAL_S: Final = 5.0


async def ask_hosts(dsn: str, timeout_s: float = SURVEY_S, grace_s: float = SURVEY_S) -> tuple[HostState, ...]:
    """Ask each host of a dsn whether it accepts writes. The result is empty for a dsn with one host.

    Once a host is writable, the other hosts have ``grace_s`` to answer. Raises BadInput.
    """
    if not has_several(dsn):
        return ()
    async with HostWatch(dsn, timeout_s=timeout_s) as watch:
        await watch.until(lambda: watch.complete or bool(writable(watch.states)))
        with suppress(TimeoutError):
            async with asyncio.timeout(grace_s):
                await watch.until(lambda: watch.complete)
        return tuple(watch.states)


class WritableServers:
    """Watches which hosts of the primary's dsn accept writes.

    ``hosts`` is empty unless this process leads and the dsn has several.
    """

    def __init__(self) -> None:
        self.hosts: tuple[HostState, ...] = ()

    async def run(self, leads: Callable[[], bool], conninfo: Callable[[], str], clock: Clock) -> None:
        try:
            while True:
                await clock.sleep(_INTERVAL_S)
                hosts: tuple[HostState, ...] = ()
                with suppress(ThreefoldError):
                    hosts = await ask_hosts(conninfo()) if leads() else ()
                self.hosts = hosts
        finally:
            self.hosts = ()

    def samples(self) -> Iterator[Sample]:
        if any(each.role is not HostRole.UNKNOWN for each in self.hosts):
            names = sorted(each.host.name for each in writable(self.hosts))
            yield WRITABLE.of(len(names), servers=", ".join(names))

    def findings(self) -> Iterator[Finding]:
        if several := conflict(self.hosts):
            yield Finding(_FAULT, Severity.CRITICAL, several.message, several.hint)
        elif found := writable(self.hosts):
            yield Finding(_FAULT, Severity.OK, f"of the servers that answer, only {found[0].host.name} accepts writes")
