"""Keeps the catalogues of a system's sets between requests, because reading a million versions takes many seconds."""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Callable
from contextlib import suppress
from typing import Final, TypeVar

from threefold.features.console.console_visit import Visit
from threefold.kernel.errors import NotFound
from threefold.protect.components import Components
from threefold.protect.files.wiring.referenced_sets import require_set
from threefold.storage.files.catalogue import Catalogue
from threefold.storage.files.file_version import is_safe
from threefold.storage.files.set_stores import SetStores

T = TypeVar("T")
_IDLE_TIMEOUT_S: Final = 300.0


class Catalogues:
    """Keeps the catalogues of the sets of files open between the console's requests.

    ``load_seconds`` says how long the first reading of each set took.
    """

    def __init__(self) -> None:
        self.load_seconds: dict[str, float] = {}
        self._kept: dict[str, tuple[Catalogue, asyncio.TimerHandle]] = {}
        self._locks: dict[str, asyncio.Lock] = defaultdict(asyncio.Lock)

    async def read(self, parts: Components, name: str, question: Callable[[Catalogue], T]) -> T:
        """Runs ``question`` in a thread, on the current catalogue. Raises NotFound, Unavailable, Damaged."""
        if name not in self._locks:
            await require_set(parts, parts.stores, name)
        async with self._locks[name]:
            catalogue = await self._current(SetStores(parts.stores, parts.keyring, parts.clock, name))
            try:
                catalogue.require_stored()
                return await asyncio.to_thread(question, catalogue)
            finally:
                timer = asyncio.get_running_loop().call_later(_IDLE_TIMEOUT_S, lambda: self._take(name).close())
                self._kept[name] = catalogue, timer

    async def _current(self, stores: SetStores) -> Catalogue:
        is_kept, began = stores.name in self._kept, stores.clock.monotonic()
        catalogue = self._take(stores.name) if is_kept else Catalogue(stores, chunks=False)
        catalogue.stores = stores
        try:
            if is_kept:
                await catalogue.refresh()
            else:
                await catalogue.load()
                self.load_seconds[stores.name] = stores.clock.monotonic() - began
        except BaseException:
            catalogue.close()
            raise
        return catalogue

    def _take(self, name: str) -> Catalogue:
        catalogue, timer = self._kept.pop(name)
        timer.cancel()
        return catalogue


def catalogues_of(visit: Visit) -> Catalogues:
    return visit.console.kept(Catalogues, visit.system.name, Catalogues)


def path_of(text: str) -> bytes:
    """A path in a set, which URLs and forms have in hexadecimal: it need not be UTF-8. Raises NotFound."""
    with suppress(ValueError):
        if is_safe(path := bytes.fromhex(text)):
            return path
    raise NotFound("file not found", hint="choose one from the list of files")
