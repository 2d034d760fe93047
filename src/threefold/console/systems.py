"""The systems that a console shows. Their stores are opened and asked only for a request."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Mapping
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Final

from threefold.assembly.bootstrap.components import Components, open_parts
from threefold.assembly.bootstrap.status import open_for_status, read_protection
from threefold.assembly.settings.sections import Settings, load
from threefold.kernel.clock import Clock
from threefold.kernel.errors import NotFound
from threefold.kernel.wrapped_keys import Opener
from threefold.operations.status.system_status import ProtectionStatus

_MAX_AGE_S: Final = 1.0


class System:
    """One protected system. All methods raise ThreefoldError."""

    def __init__(self, name: str, config: Path, opener: Opener | None, clock: Clock) -> None:
        self.name = name
        self.config = config
        self.opener = opener
        self._clock = clock
        self._measuring: asyncio.Task[ProtectionStatus] | None = None
        self._began = 0.0

    @property
    def settings(self) -> Settings:
        return load(self.config)

    @asynccontextmanager
    async def parts(self) -> AsyncIterator[Components]:
        """The member stores and the keys, for reading."""
        async with open_parts(self.settings, opener=self.opener) as parts:
            yield parts

    async def status(self) -> ProtectionStatus:
        """The protection now. Requests at the same time share one measurement."""
        now = self._clock.monotonic()
        if self._measuring is None or (self._measuring.done() and now - self._began > _MAX_AGE_S):
            self._measuring, self._began = asyncio.create_task(self._measure()), now
        return await asyncio.shield(self._measuring)

    async def _measure(self) -> ProtectionStatus:
        async with open_for_status(self.settings, self.opener) as parts:
            return await read_protection(parts)


class Systems:
    """``files`` returns the settings file of each system by name, as they are now."""

    def __init__(self, files: Callable[[], Mapping[str, Path]], opener: Opener | None, clock: Clock) -> None:
        self._files = files
        self._opener = opener
        self._clock = clock
        self._known: dict[str, System] = {}

    def all(self) -> list[System]:
        self._known = {
            name: self._known.get(name) or System(name, file, self._opener, self._clock)
            for name, file in self._files().items()
        }
        return list(self._known.values())

    def named(self, name: str) -> System:
        """Raises NotFound."""
        if name not in self._known:
            self.all()
        if name not in self._known:
            raise NotFound(f"system {name!r} not found", hint="choose one from the list of systems")
        return self._known[name]

    async def close(self) -> None:
        """Release what the systems keep open."""
