"""Measures reads that are distributed over three stores: their throughput, and the additional requests of hedging.

The stores are simulated, each with its own bandwidth, latency and tail latency. With real servers on one machine, the
processor would be the bottleneck. The reader is the real one (stores/reads.py), and time is not simulated.
"""

from __future__ import annotations

import asyncio
import random
import time
from collections.abc import Callable
from typing import Any, Final

from tests.support.storage.memory import MemoryStore

from threefold.kernel.clock import SystemClock
from threefold.storage.stores.reads import Reader
from threefold.storage.stores.store import Gone, Unknown

_READ_BYTES: Final = 1 << 20
_AT_ONCE: Final = 12
_BANDWIDTH_BYTES_PER_S: Final = 40e6  # a second: 320 Mbit/s
_LATENCY_S: Final = 0.03
_KEY: Final = "packs/x"


class ThrottledStore(MemoryStore):
    """A store with a limited bandwidth, which its replies share. A fraction ``late`` of them is delayed by 1.5 s."""

    def __init__(
        self, name: str, rng: random.Random, *, bandwidth: float = _BANDWIDTH_BYTES_PER_S, late: float = 0.0
    ) -> None:
        super().__init__(name)
        self.objects[_KEY] = bytes(_READ_BYTES)
        self.asked = 0
        self.stalls_after: int | None = None
        self._rng = rng
        self._bandwidth = bandwidth
        self._late = late
        self._free_at = 0.0

    async def read(self, key: str, *, start: int = 0, length: int | None = None) -> bytes | Gone | Unknown:
        self.asked += 1
        if self.stalls_after is not None and self.asked > self.stalls_after:
            await asyncio.sleep(3600)
        now = time.monotonic()
        wait = self._rng.expovariate(1 / _LATENCY_S)
        if self._rng.random() < self._late:
            wait += 1.5
        self._free_at = max(self._free_at, now) + _READ_BYTES / self._bandwidth
        await asyncio.sleep(max(self._free_at - now, 0) + wait)
        return await super().read(key, start=start, length=length)


async def _accept(data: bytes) -> int:
    return len(data)


async def _run(lines: list[ThrottledStore], reads: int) -> dict[str, Any]:
    reader = Reader({line.name: line for line in lines}, SystemClock(), lambda _: None)
    left = iter(range(reads))
    took: list[float] = []

    async def work() -> None:
        for _ in left:
            began = time.monotonic()
            await reader.read(_KEY, _accept, length=_READ_BYTES)
            took.append(time.monotonic() - began)

    began = time.monotonic()
    await asyncio.gather(*(work() for _ in range(_AT_ONCE)))
    seconds = time.monotonic() - began
    took.sort()
    return {
        "mb_per_s": round(reads * _READ_BYTES / seconds / 1e6, 1),
        "more_requests": round(sum(line.asked for line in lines) / reads - 1, 4),
        "p50_ms": round(1000 * took[len(took) // 2], 1),
        "p99_ms": round(1000 * took[len(took) * 99 // 100], 1),
        "shares": {line.name: line.asked for line in lines},
    }


def _three(**more: Any) -> Callable[[random.Random], list[ThrottledStore]]:
    return lambda rng: [ThrottledStore(name, rng, **more) for name in ("S1", "S2", "S3")]


def _one_slow(rng: random.Random) -> list[ThrottledStore]:
    return [
        ThrottledStore("S1", rng),
        ThrottledStore("S2", rng),
        ThrottledStore("S3", rng, bandwidth=_BANDWIDTH_BYTES_PER_S / 5),
    ]


def _one_stalls(rng: random.Random) -> list[ThrottledStore]:
    lines = _three()(rng)
    lines[2].stalls_after = 40
    return lines


WORLDS: Final[dict[str, Callable[[random.Random], list[ThrottledStore]]]] = {
    "one store": lambda rng: [ThrottledStore("S1", rng)],
    "three stores": _three(),
    "three, 1 % of replies 1.5 s late": _three(late=0.01),
    "three, one with a fifth of the bandwidth": _one_slow,
    "three, one stalls in the middle": _one_stalls,
}


def compare(reads: int = 600) -> dict[str, Any]:
    """Run each scenario with the same seed. ``of_three``: the ratio to three times the throughput of one store."""
    found = {}
    for name, world in WORLDS.items():
        rng = random.Random(7)
        found[name] = asyncio.run(_run(world(rng), reads))
    alone = found["one store"]["mb_per_s"]
    for run in found.values():
        run["of_three"] = round(run["mb_per_s"] / (3 * alone), 2)
    return found


def show(found: dict[str, Any]) -> None:
    print("\n| reads of 1 MiB, 12 concurrent | MB/s | ratio to 3 x one store | p50 ms | p99 ms | more requests |")
    print("|---|--:|--:|--:|--:|--:|")
    for name, run in found.items():
        print(
            f"| {name} | {run['mb_per_s']:.0f} | {run['of_three']:.2f} | {run['p50_ms']:.0f} | {run['p99_ms']:.0f} | "
            f"{100 * run['more_requests']:.1f} % |"
        )


if __name__ == "__main__":
    show(compare())
