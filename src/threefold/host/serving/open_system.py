"""Keeps the stores and the keys of a system open for a process that runs for long, and follows its settings.

It sends requests only while a caller uses it.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Hashable, Mapping
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from dataclasses import dataclass, field
from math import inf
from pathlib import Path
from typing import Any, Final

from threefold.health.facts.fact_cache import FactCache
from threefold.health.status.status_memory import ChangeProbe, KeptLinks, SilentStores, StatusMemory, prompt_answers
from threefold.kernel.clock import Clock
from threefold.kernel.crypto.keys import Keyring
from threefold.kernel.crypto.wrapped_keys import Opener, WrongOpener
from threefold.kernel.errors import BadInput, Damaged, Unavailable
from threefold.kernel.parsing import text_file
from threefold.protect.components import Components
from threefold.settings.master_keys import keyring_from, load_keyring, opener_of_environment
from threefold.settings.opened_stores import named_stores, open_stores, store_configs
from threefold.settings.sections.sections import Settings
from threefold.settings.sections.system_files import load_system
from threefold.storage.quorum.object_keys import WRAPPED
from threefold.storage.stores.clients import shared_clients
from threefold.storage.stores.health import HealthBook
from threefold.storage.stores.observed import ObservedStore
from threefold.storage.stores.store import Page
from threefold.storage.traffic.traffic_recorder import TrafficRecorder

_LISTING_TIMEOUT_S: Final = 1.5


@dataclass(slots=True)
class SharedBySystems:
    """The clock, the opener and the store clients that all open systems of one process share.

    Secrets, keys and the answers that change rarely are kept for ``max_age_s``.
    """

    clock: Clock
    opener: Opener | None
    max_age_s: float
    clients: dict[Hashable, Any] = field(default_factory=dict)
    late_reads: dict[str, asyncio.Task[object]] = field(default_factory=dict)


@dataclass(slots=True)
class _Stores:
    """The stores of one version of the settings. They are closed when they are outdated and unused."""

    version: object = field(repr=False)
    stores: Mapping[str, ObservedStore]
    health: HealthBook
    memory: StatusMemory
    closing: AsyncExitStack
    users: int = 1  # `OpenSystem` is one while they are current

    async def release(self) -> None:
        self.users -= 1
        if not self.users:
            await self.closing.aclose()


class OpenSystem:
    """All methods raise ThreefoldError."""

    def __init__(self, name: str, file: Path, shared: SharedBySystems) -> None:
        self._name = name
        self._file = file
        self._shared = shared
        self._loaded: tuple[bytes, Settings] | None = None
        self._open: _Stores | None = None
        self._parts: Components | None = None
        self._valid_until = -inf
        self._lock = asyncio.Lock()
        self._wrapped: frozenset[str] = frozenset()  # the wrapped keys that were tried, and the result
        self._unwrapped: Keyring | WrongOpener | None = None

    @property
    def settings(self) -> Settings:
        """Return the system's settings as they are in the file now."""
        content = text_file.bytes_to_compare(self._file)
        if self._loaded is None or self._loaded[0] != content:
            self._loaded = content, load_system(self._name, self._file)
        return self._loaded[1]

    @asynccontextmanager
    async def use(self) -> AsyncIterator[tuple[Components, StatusMemory]]:
        """Lend the system's open components, as `open_unchecked` gives them, and its status memory.

        After an error that an outdated key can cause, the next use reads the keys again.
        """
        async with self._lock:
            parts, opened = await self._current()
            opened.users += 1
        try:
            yield parts, opened.memory
        except (BadInput, Damaged):
            self._valid_until = -inf
            raise
        finally:
            await opened.release()

    def expire(self) -> None:
        """Make the next use read the secrets, the keys and all answers again."""
        self._valid_until = -inf
        if self._open is not None:
            self._open.memory.facts.clear()

    async def close(self) -> None:
        opened, self._open, self._parts = self._open, None, None
        if opened is not None:
            await opened.release()

    async def _current(self) -> tuple[Components, _Stores]:
        settings, clock = self.settings, self._shared.clock
        if self._parts and self._open and self._parts.settings is settings and clock.monotonic() < self._valid_until:
            return self._parts, self._open
        opened = await self._stores_of(settings)
        stores, health, keyring = opened.stores, opened.health, await self._keyring(settings, opened)
        if self._parts is not None and self._parts.keyring.ids != keyring.ids:
            opened.memory.facts.clear()
        opened.memory.primaries.clear()  # the password may have changed
        recorder = TrafficRecorder("", stores, health, keyring, clock)
        self._parts = Components(settings, clock, stores, health, keyring, recorder, all_stores=stores)
        self._valid_until = clock.monotonic() + self._shared.max_age_s
        return self._parts, opened

    async def _stores_of(self, settings: Settings) -> _Stores:
        configs, shared = store_configs(settings), self._shared
        if self._open is None or self._open.version != (settings, configs):
            await self.close()
            closing, links = AsyncExitStack(), KeptLinks()
            closing.callback(links.close)
            with shared_clients(shared.clients):
                stores, health, _ = await closing.enter_async_context(open_stores(settings))
            silent = SilentStores(
                {each.name: f"{each.endpoint} {each.url}" for each in settings.store}, shared.late_reads
            )
            memory = StatusMemory(
                facts=FactCache(shared.clock, shared.max_age_s), silent=silent, links=links, probe=ChangeProbe()
            )
            self._open = _Stores((settings, configs), stores, health, memory, closing)
        return self._open

    async def _keyring(self, settings: Settings, opened: _Stores) -> Keyring:
        opener = self._shared.opener
        if opener is None:
            with suppress(BadInput):
                return keyring_from(settings)
            if (opener := opener_of_environment()) is None:
                return await load_keyring(settings, {}, self._shared.clock)  # raises the error with its hint
        await self._unwrap_new_keys(settings, opened, opener)
        if not isinstance(self._unwrapped, Keyring):
            raise self._unwrapped or Unavailable("no store answers", hint="run `threefold store status`")
        return self._unwrapped

    async def _unwrap_new_keys(self, settings: Settings, opened: _Stores, opener: Opener) -> None:
        """The key derivation takes 128 MiB and a third of a second, so it is repeated only for a new wrapped key."""
        clock, joining = self._shared.clock, named_stores(settings).joining
        stores = {name: store for name, store in opened.stores.items() if name != joining}
        deadline = clock.monotonic() + _LISTING_TIMEOUT_S
        answers = await prompt_answers(stores, lambda store: store.list(WRAPPED), clock, deadline, opened.memory.silent)
        pages = {name: page for name, page in answers.items() if isinstance(page, Page)}
        listed = frozenset(each.key for page in pages.values() for each in page.objects)
        if not pages or (self._unwrapped is not None and listed <= self._wrapped):
            return
        try:
            self._unwrapped = await load_keyring(settings, {name: stores[name] for name in pages}, clock, opener=opener)
        except WrongOpener as error:
            self._unwrapped = self._unwrapped if isinstance(self._unwrapped, Keyring) else error
        self._wrapped |= listed
