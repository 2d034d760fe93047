"""What a process keeps between two measurements of a system (collector.py), so that they need few requests."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Final

from threefold.health.status.change_probe import ChangeProbe
from threefold.health.status.prompt_answers import SilentStores
from threefold.health.status.recent import RecentAnswers
from threefold.kernel.clock import Clock
from threefold.kernel.errors import ThreefoldError
from threefold.protect.leader.primary_watch import PrimaryAnswer, PrimaryLink
from threefold.protect.primary.active_site import PrimaryAddress

_MAX_IDLE_S: Final = 4.0  # PostgreSQL waits 5 s for the sessions of a database that it is to copy, rename or drop


class KeptLinks:
    """Connections to the primary. Each is closed when it is unused for `_MAX_IDLE_S`."""

    def __init__(self) -> None:
        self._idle: dict[str, tuple[PrimaryLink, asyncio.TimerHandle]] = {}  # by connection string

    async def ask(self, primary: PrimaryAddress, clock: Clock, within: float) -> PrimaryAnswer:
        """Query the primary's state like `PrimaryLink.ask`, over a connection that is kept for the next query."""
        until, (link, timer) = clock.monotonic() + within, self._idle.pop(primary.dsn, (None, None))
        answer = None
        if link is not None and timer is not None:
            timer.cancel()
            with suppress(ThreefoldError):  # the server may have restarted, and accept a new connection
                answer = await link.ask(within / 2)
        link = link or PrimaryLink(primary, clock, "threefold status")
        answer = answer or await link.ask(until - clock.monotonic())
        if primary.dsn in self._idle:
            link.close()
        else:
            self._idle[primary.dsn] = link, asyncio.get_running_loop().call_later(_MAX_IDLE_S, self.close)
        return answer

    def close(self) -> None:
        while self._idle:
            _, (link, timer) = self._idle.popitem()
            timer.cancel()
            link.close()


@dataclass(slots=True)
class StatusMemory:
    """What repeated measurements of a system's status keep from one to the next.

    ``dsn`` is that of the active site at the last measurement. ``primaries`` gives for each DSN the address, and
    whether it has several hosts: parsing is a quarter of a measurement's work. ``probe`` is None if ``recent`` keeps
    nothing. ``is_permanent`` says that the measurements go on while nobody looks.
    """

    recent: RecentAnswers
    silent: SilentStores | None = None
    links: KeptLinks | None = None
    probe: ChangeProbe | None = None
    is_permanent: bool = False
    dsn: str = field(default="", repr=False)
    primaries: dict[str, tuple[PrimaryAddress, bool]] = field(default_factory=dict, repr=False)
