"""Stores in memory behind one narrow uplink, for virtual time. It has no queue, and is shared equally."""

from __future__ import annotations

from dataclasses import dataclass
from math import inf

from tests.support.storage.memory import MemoryStore
from tests.support.waiting import delay
from threefold.storage.line.carrier import announce
from threefold.storage.line.sharing import the_line
from threefold.storage.line.tcp_flows import TcpFlow, TcpFlows
from threefold.storage.stores.store import CreateResult, Unknown

_STEP_S = 0.05


@dataclass(eq=False)
class _Connection:
    store: DistantStore
    size: int
    delivered: float = 0
    limit: float = inf

    @property
    def max_rate(self) -> float:
        return min(self.limit, self.store.own_rate)


class NarrowLine(TcpFlows):
    """Takes the place of the kernel for the running loop. ``rate`` is in bytes per second."""

    def __init__(self, rate: float) -> None:
        self.rate = rate
        self._connections: list[_Connection] = []
        self._sending: list[_Connection] = []
        the_line().flows = self

    @property
    def sent(self) -> float:
        return sum(each.delivered for each in self._connections)

    def store(self, name: str) -> DistantStore:
        return DistantStore(name, self)

    def add(self, descriptor: int) -> int:
        return descriptor

    def search(self) -> dict[int, TcpFlow]:
        return {}

    def measure(self, inode: int) -> TcpFlow:
        each = self._connections[inode]
        return TcpFlow(443, int(each.delivered), int(each.size - each.delivered), 0, 0.0)

    def limit(self, inode: int, rate: float) -> None:
        self._connections[inode].limit = rate

    async def send(self, store: DistantStore, size: int) -> None:
        self._connections.append(connection := _Connection(store, size))
        self._sending.append(connection)
        announce(len(self._connections) - 1)
        try:
            while connection.delivered < size:
                await delay(_STEP_S)
                connection.delivered = min(connection.delivered + self._shares()[connection] * _STEP_S, size)
        finally:
            self._sending.remove(connection)

    def _shares(self) -> dict[_Connection, float]:
        shares: dict[_Connection, float] = {}
        for each in sorted(self._sending, key=lambda each: each.max_rate):
            equal = (self.rate - sum(shares.values())) / (len(self._sending) - len(shares))
            shares[each] = min(each.max_rate, equal)
        return shares


class DistantStore(MemoryStore):
    """``own_rate`` limits each of its connections. It refuses the next ``refusals`` creates after their last byte."""

    def __init__(self, name: str, line: NarrowLine) -> None:
        super().__init__(name)
        self.own_rate = inf
        self.refusals = 0
        self.creates: list[str] = []
        self._line = line

    async def create(self, key: str, body: bytes) -> CreateResult | Unknown:
        self.creates.append(key)
        await self._line.send(self, len(body))
        if self.refusals:
            self.refusals -= 1
            return Unknown("503")
        return await super().create(key, body)
