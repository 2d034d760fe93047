"""What one running console has, and all its requests share."""

from __future__ import annotations

from collections.abc import Callable, Coroutine
from contextlib import AsyncExitStack
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, TypeVar

from threefold.features.console.access_links import Links
from threefold.features.console.jobs.launcher import Jobs
from threefold.features.console.shown_systems import Systems
from threefold.kernel.clock import Clock
from threefold.ui.web.web_server import ServerTraffic

T = TypeVar("T")


@dataclass(frozen=True, slots=True)
class RunningConsole:
    """The state of a running console, which all requests share.

    ``several`` says that it serves all systems of the host. ``also`` holds further listeners and background work. Each
    runs while the console serves, and again after an error. ``resources`` is closed when the console stops.
    Each of ``needs`` says whether a part has work or results that only this process holds.
    """

    folder: Path
    systems: Systems
    several: bool
    jobs: Jobs
    links: Links
    clock: Clock
    also: dict[str, Callable[[], Coroutine[Any, Any, None]]] = field(default_factory=dict)
    resources: AsyncExitStack = field(default_factory=AsyncExitStack)
    traffic: ServerTraffic = field(default_factory=ServerTraffic)
    needs: list[Callable[[], bool]] = field(default_factory=list)
    _kept: dict[tuple[type, str], Any] = field(default_factory=dict)

    def is_in_use(self) -> bool:
        """Decide whether a visitor, a job or a result would be lost if the console went to sleep now."""
        return not self.traffic.is_quiet or self.jobs.has_runners() or any(need() for need in self.needs)

    def kept(self, kind: type[T], system: str, create: Callable[[], T]) -> T:
        """The one object of that class for a system, such as a cache of a page. It is created at the first use."""
        if (kind, system) not in self._kept:
            self._kept[kind, system] = create()
        found: T = self._kept[kind, system]
        return found
