"""The processes of `threefold up`, with stores that count their requests (counting_store.py)."""

from __future__ import annotations

import re
from collections import Counter, defaultdict
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Final

from threefold.host.up.stack import Stack
from threefold.host.up.supervised_child import Child, start
from threefold.kernel.clock import SystemClock
from threefold.kernel.errors import Unavailable
from threefold.settings.home import Home

_USD_A_MILLION: Final = {"read": 0.4, "write": 5.0, "list": 5.0}  # AWS S3 Standard
_YEAR_S: Final = 365 * 86400
Requests = Counter[tuple[str, str]]  # by kind and key


def writes_in(requests: Requests) -> int:
    """Count the writes and the listings, which providers bill alike."""
    return sum(count for (kind, _), count in requests.items() if kind != "read")


def usd_a_year(requests: Requests, seconds: float) -> float:
    """Return the price of a year in which these requests repeat every ``seconds``."""
    return sum(_USD_A_MILLION[kind] * count for (kind, _), count in requests.items()) / 1e6 * _YEAR_S / seconds


class CountedStack(Stack):
    """Counts the requests ``by_store``. ``source`` has the code of another build, for all processes but the stores."""

    def __init__(self, home: Home, source: Path | None = None) -> None:
        super().__init__(home, SystemClock(), self._count)
        self.by_store: defaultdict[str, Requests] = defaultdict(Requests)
        self._environment |= {"THREEFOLD_METRICS_LISTEN": "off"} | ({"PYTHONPATH": str(source)} if source else {})

    @property
    def requests(self) -> Requests:
        """Return the requests of all stores together."""
        return sum(self.by_store.values(), Requests())

    async def snapshot(self) -> None:
        """Take a snapshot. While other set-ups start, the first beacon or the stores can be late."""
        for _ in range(5):
            with suppress(Unavailable):
                await self.run("snapshot")
                return
        await self.run("snapshot")

    def _count(self, store: str, line: str) -> None:
        if found := re.fullmatch(r"request (\w+) ?(.*)", line.strip()):
            self.by_store[store][found[1], re.sub(r"\bs?[0-9a-f]{8}[-\w]*", "N", found[2])] += 1

    async def _start(self, name: str, arguments: list[str], environment: Mapping[str, str] | None = None) -> Child:
        if arguments[0] != "storage":
            return await super()._start(name, arguments, environment)
        command = ["bench.counting_store", *arguments]
        child = self.children[name] = await start(name, command, self._count, environment=environment or {})
        return child
