"""Three stores in memory, and a machine's line to them, which can be slow or cut."""

from __future__ import annotations

import asyncio
import random
from asyncio import sleep as delay
from collections import Counter
from collections.abc import Awaitable, Callable, Iterable
from typing import Any

import pytest

from tests.support.storage.memory import MemoryStore
from threefold.kernel.crypto.keys import Keyring
from threefold.kernel.errors import Unavailable
from threefold.protect.reports import leader_beacon
from threefold.storage.quorum.constants import QUORUM
from threefold.storage.stores.beacons import Beacon
from threefold.storage.stores.store import Unknown

KEYRING = Keyring(bytes(32))
NAMES = ("S1", "S2", "S3")
LONGEST_DELAY_S = 30.0


class Stores:
    """The stores' contents. ``on_quorum`` is called once for each created object, when a second store has it.

    While ``is_rough`` is set, creates are delayed, and processes stall or crash between their steps.
    """

    def __init__(self, rng: random.Random, on_quorum: Callable[[str, bytes], None]) -> None:
        self.rng = rng
        self.contents = {name: MemoryStore(name) for name in NAMES}
        self.emptied = ""
        self.is_rough = False
        self.create_s = 0.0  # delays the creates that are sent from now on
        self._on_quorum = on_quorum
        self._decided: dict[str, bytes] = {}

    @property
    def voters(self) -> tuple[str, ...]:
        return tuple(name for name in NAMES if name != self.emptied)

    async def create(self, name: str, key: str, body: bytes) -> Any:
        """Create an object on one store. The request takes effect even if its sender has ended."""
        await delay(self.create_s)
        if self.is_rough and self.rng.random() < 0.25:
            await delay(self.rng.uniform(0, LONGEST_DELAY_S))
        result = await self.contents[name].create(key, body)
        copies = Counter(store.objects.get(key) for store in self.contents.values())
        if copies[body] >= QUORUM and key not in self._decided:
            self._decided[key] = body
            self._on_quorum(key, body)
        return result

    def place(self, key: str, body: bytes, names: Iterable[str]) -> None:
        """Put an object of the log on these stores in one step."""
        self._decided[key] = body
        for name in names:
            self.contents[name].objects[key] = body

    def empty(self, name: str) -> None:
        """Let a store lose its data, unless another one still waits to be filled."""
        if not self.emptied:
            self.emptied = name
            self.contents[name].objects.clear()

    def fill(self) -> None:
        """Copy the objects to the emptied store, which then votes again."""
        if self.emptied:
            self.contents[self.emptied].objects.update(self._decided)
            self.emptied = ""


class Line:
    """One machine's way to the stores. It reaches none of those in ``cut``, and those in ``slow`` late."""

    def __init__(self, stores: Stores) -> None:
        self.target = stores
        self.cut: set[str] = set()
        self.slow: set[str] = set()
        self.stores: dict[str, Any] = {name: _DistantStore(name, self) for name in NAMES}

    def latency_s(self, name: str) -> float:
        return self.target.rng.uniform(0.2, 1.5) if name in self.slow else 0.02

    async def quorum(self) -> list[str]:
        """Wait for one round trip, and return the voting stores that have answered. Raises Unavailable."""
        await delay(sorted(map(self.latency_s, NAMES))[QUORUM - 1])
        heard = [name for name in self.target.voters if name not in self.cut]
        if len(heard) < QUORUM:
            raise Unavailable("too few stores answer")
        return heard


class _DistantStore:
    """One store behind a line."""

    def __init__(self, name: str, line: Line) -> None:
        self.name = name
        self._line = line
        self._content = line.target.contents[name]

    async def create(self, key: str, body: bytes) -> Any:
        return await self._send(lambda: asyncio.shield(self._line.target.create(self.name, key, body)))

    async def write(self, key: str, body: bytes) -> Any:
        return await self._send(lambda: self._content.write(key, body))

    async def read(self, key: str, **part: Any) -> Any:
        return await self._send(lambda: self._content.read(key, **part))

    async def list(self, prefix: str, **page: Any) -> Any:
        return await self._send(lambda: self._content.list(prefix, **page))

    async def _send(self, request: Callable[[], Awaitable[Any]]) -> Any:
        if self.name in self._line.slow:
            await delay(self._line.latency_s(self.name))
        return Unknown("the line is cut") if self.name in self._line.cut else await request()


def skip_beacon_encryption(patches: pytest.MonkeyPatch) -> None:
    """Store each beacon as its place in a list, because decoding it for each poll is slow."""
    written: list[leader_beacon.LeaderStatus] = []

    real_encode, real_decode = Beacon.encode, Beacon.decode

    def encode(beacon: Beacon, record: Any, *rest: Any) -> bytes:
        if beacon.key != leader_beacon.BEACON.key:
            return real_encode(beacon, record, *rest)
        written.append(record)
        return b"%d" % len(written)

    def decode(beacon: Beacon, body: bytes, keyring: Keyring) -> Any:
        return written[int(body) - 1] if beacon.key == leader_beacon.BEACON.key else real_decode(beacon, body, keyring)

    patches.setattr(Beacon, "encode", encode)
    patches.setattr(Beacon, "decode", decode)
