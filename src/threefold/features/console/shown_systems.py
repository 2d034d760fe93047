"""The systems that a console shows. Their stores are asked only on demand, once for all requests that need a value."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from contextlib import asynccontextmanager, suppress
from dataclasses import replace
from functools import partial
from math import inf
from pathlib import Path
from typing import Final, Generic, TypeVar

from threefold.features.registered import FEATURES
from threefold.features.undo.undo_health import WATCHER, Watcher
from threefold.health.facts.fact_table import Snapshots, read_snapshots
from threefold.health.facts.store_access import StoreAccess
from threefold.health.status.collector import read_again, unknown_status
from threefold.health.status.system_status import ProtectionStatus
from threefold.host.serving.open_system import OpenSystem, SharedBySystems
from threefold.kernel.clock import Clock
from threefold.kernel.crypto.wrapped_keys import Opener
from threefold.kernel.errors import NotFound, ThreefoldError
from threefold.kernel.output.words import first_line
from threefold.kernel.process.tasks import cancel_and_wait
from threefold.kernel.report import log_event
from threefold.protect.components import Components, read_membership
from threefold.settings.opened_stores import named_stores
from threefold.settings.sections.sections import Settings

T = TypeVar("T")

# A page claims protection only from a measurement that began at most this long before its request. console.js hides
# the claim 3.5 s after the request, so no claim is older than 5 s.
CURRENT_S: Final = 1.25
_FAULT_SHOWN_S: Final = 15.0  # a state without that claim is shown while the next measurement runs
_FAULT_WAIT_S: Final = 1.0
_MIN_RARE_S: Final = 20.0  # how often the answers that change rarely are read
_RARE_S_PER_SYSTEM: Final = 1.0
_FOLDER_READ_S: Final = 5.0
_AT_ONCE: Final = 8  # systems of the list; more would use up each other's time limits


class SharedRead(Generic[T]):
    """Shares the result of a slow read among the console's requests, with one read at a time.

    ``value`` is the last result, and None before the first. ``began`` is the monotonic time at which its read began.
    """

    def __init__(self, read: Callable[[], Awaitable[T]], clock: Clock) -> None:
        self.value: T | ThreefoldError | None = None
        self.began = -inf
        self._read = read
        self._clock = clock
        self._task: asyncio.Task[None] | None = None

    async def since(self, oldest: float) -> T | ThreefoldError:
        """The result of a read that began at ``oldest`` or later."""
        while self.began < oldest:
            if self._task is None or self._task.done():
                self._task = asyncio.create_task(self._run())
            await asyncio.shield(self._task)
        return self.value  # type: ignore[return-value]

    async def wait(self, oldest: float, wait_s: float | None) -> None:
        """Wait at most ``wait_s`` for a read that began at ``oldest`` or later. A late read goes on."""
        with suppress(TimeoutError):
            async with asyncio.timeout(wait_s):
                await self.since(oldest)

    def drop_if_before(self, oldest: float) -> None:
        if self.began < oldest:
            self.value, self.began = None, -inf

    async def close(self) -> None:
        if self._task is not None:
            await cancel_and_wait(self._task)

    async def _run(self) -> None:
        began = self._clock.monotonic()
        try:
            self.value = await self._read()
        except ThreefoldError as error:
            self.value = error
        except Exception as error:  # noqa: BLE001 - one system must not hide the others
            log_event("cannot measure a system", level="error", reason=first_line(error), exc_info=True)
            self.value = ThreefoldError(f"internal error: {first_line(error)}", hint="the console's log has it")
        self.began = began


class ShownSystem:
    """One protected system. ``snapshots`` and ``watcher`` are read when a page asks for them."""

    def __init__(self, name: str, config: Path, shared: SharedBySystems) -> None:
        self.name = name
        self.config = config
        self.opener = shared.opener
        self._shared = shared
        self._clock = shared.clock
        self._open = OpenSystem(name, config, shared)
        self._status = SharedRead(self._measure, shared.clock)
        self.snapshots = SharedRead(self._read_snapshots, shared.clock)
        self.watcher = SharedRead(self._read_watcher, shared.clock)

    @property
    def settings(self) -> Settings:
        """Return the system's settings as they are in the file now. Raises ThreefoldError."""
        return self._open.settings

    @asynccontextmanager
    async def parts(self) -> AsyncIterator[Components]:
        """The member stores and the keys, for reading. Raises ThreefoldError."""
        async with self._open.use() as (parts, _):
            membership = await read_membership(parts.all_stores, parts.keyring, parts.clock)
            stores = {name: parts.all_stores[name] for name in named_stores(parts.settings).voters(membership)}
            yield replace(parts, stores=stores, membership=membership)

    async def status(self) -> ProtectionStatus:
        """The protection now. Requests at the same time share one measurement. Raises ThreefoldError."""
        found = await self._status.since(self._clock.monotonic() - CURRENT_S)
        if isinstance(found, ThreefoldError):
            raise found
        return found

    async def measure(self, wait_s: float | None = None) -> ProtectionStatus | None:
        """Wait for a current measurement of the protection, at most ``wait_s``, and return the status to show.

        Without ``wait_s``, the wait is brief if the last status has a fault.
        """
        asked = self._clock.monotonic()
        if wait_s is None and (last := self.shown(asked)) and not last.assessment.holds:
            wait_s = _FAULT_WAIT_S
        await self._status.wait(asked - CURRENT_S, wait_s)
        return self.shown(asked)

    def shown(self, asked: float) -> ProtectionStatus | None:
        """What a request of that time may show; None if there is nothing. An error is an unknown state."""
        last = self._status.value
        status = unknown_status(self.name, last) if isinstance(last, ThreefoldError) else last
        max_age_s = CURRENT_S if status is None or status.assessment.holds else _FAULT_SHOWN_S
        return status if self._status.began >= asked - max_age_s else None

    async def read_details(self, *, watcher: bool, wait_s: float | None = None) -> None:
        """Read ``snapshots`` and perhaps ``watcher``, unless they are recent."""
        readings = (self.snapshots, self.watcher) if watcher else (self.snapshots,)
        for each in readings:
            each.drop_if_before(self._clock.monotonic() - 2 * self._shared.max_age_s)
        await asyncio.gather(*(each.wait(self._oldest_detail(each.value), wait_s) for each in readings))

    def expire(self) -> None:
        """Call this after a job: it may have changed what is otherwise read rarely."""
        self._open.expire()
        for each in (self.snapshots, self.watcher):
            each.drop_if_before(inf)

    async def close(self) -> None:
        for reading in (self._status, self.snapshots, self.watcher):
            await reading.close()
        await self._open.close()

    def _oldest_detail(self, value: object) -> float:
        complete = not isinstance(value, ThreefoldError) and value not in (None, Snapshots(frozenset(), ()))
        return self._clock.monotonic() - (self._shared.max_age_s if complete else _MIN_RARE_S / 4)

    async def _measure(self) -> ProtectionStatus:
        async with self._open.use() as (parts, memory):
            return await read_again(parts, FEATURES, memory)

    @asynccontextmanager
    async def _answering(self) -> AsyncIterator[StoreAccess]:
        """The stores that answered the last measurement."""
        last = self._status.value
        names = {each.name for each in last.stores if each.answers} if isinstance(last, ProtectionStatus) else ()
        async with self._open.use() as (parts, _):
            stores = {name: store for name, store in parts.all_stores.items() if name in names}
            yield StoreAccess(stores, parts.keyring, parts.health, parts.clock)

    async def _read_snapshots(self) -> Snapshots | None:
        before = self.snapshots.value
        async with self._answering() as access:
            return await read_snapshots(access, before if isinstance(before, Snapshots) else None)

    async def _read_watcher(self) -> Watcher:
        async with self._answering() as access:
            return await WATCHER.read(access)


class Systems:
    """The systems that the console serves.

    ``files`` returns the settings file of each system by name, as they are now.
    """

    def __init__(self, files: Callable[[], Mapping[str, Path]], opener: Opener | None, clock: Clock) -> None:
        self._files = files
        self._shared = SharedBySystems(clock, opener, _MIN_RARE_S)
        self._known: dict[str, ShownSystem] = {}
        self._listed_at = -inf
        # By whether a system was measured recently: a first measurement takes ten times as long, and must not delay it.
        self._places = {recent: asyncio.Semaphore(_AT_ONCE) for recent in (False, True)}
        self._rounds: dict[ShownSystem, asyncio.Task[None]] = {}
        self._closing: set[asyncio.Task[None]] = set()

    def all(self) -> list[ShownSystem]:
        files, self._listed_at = self._files(), self._shared.clock.monotonic()
        for name in self._known.keys() - files.keys():
            task = asyncio.create_task(self._known[name].close())
            self._closing.add(task)
            task.add_done_callback(self._closing.discard)
        self._known = {
            name: self._known.get(name) or ShownSystem(name, file, self._shared) for name, file in files.items()
        }
        self._shared.max_age_s = max(_MIN_RARE_S, _RARE_S_PER_SYSTEM * len(files))
        return list(self._known.values())

    def named(self, name: str) -> ShownSystem:
        """Return the system with this name. Raises NotFound if the console has none."""
        if name not in self._known:
            self.all()
        if name not in self._known:
            raise NotFound(f"system {name!r} not found", hint="choose one from the list of systems")
        return self._known[name]

    async def measure_all(self, wait_s: float) -> list[tuple[ShownSystem, ProtectionStatus | None]]:
        """Each system with what `ShownSystem.shown` returns after ``wait_s``. The other measurements go on."""
        asked = self._shared.clock.monotonic()
        systems = self.all() if asked - self._listed_at > _FOLDER_READ_S else list(self._known.values())
        for system in systems:
            if system not in self._rounds:
                self._rounds[system] = asyncio.create_task(self._measure(system))
                self._rounds[system].add_done_callback(partial(self._rounds.pop, system))
        await asyncio.wait(self._rounds.values(), timeout=max(asked + wait_s - self._shared.clock.monotonic(), 0))
        return [(system, system.shown(asked)) for system in systems]

    async def close(self) -> None:
        """Release what the systems keep open."""
        for task in self._rounds.values():
            task.cancel()
        await asyncio.gather(*(each.close() for each in self._known.values()), *self._closing)

    async def _measure(self, system: ShownSystem) -> None:
        async with self._places[system.shown(self._shared.clock.monotonic() - _FAULT_SHOWN_S) is not None]:
            await system.measure()
            await system.read_details(watcher=False, wait_s=_FAULT_WAIT_S)
