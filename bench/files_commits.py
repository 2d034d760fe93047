"""What the files agent costs a commit, with stores 20 ms away, and what it costs while nothing changes.

Throughput is that of pgbench's simple update, with and without the wait for the agent. Latency is that of one client
which inserts a row. With a file, the time begins before the file is created.
"""

from __future__ import annotations

import os
import time
from contextlib import ExitStack
from pathlib import Path
from statistics import median
from typing import Final

from tests.support.fault_proxy import FaultProxy

from bench import commit
from bench.backrest import Figures
from bench.distance import ROUND_TRIP_S, distant_stores
from bench.files_agent import Agent
from bench.rig import STORES, Rig

FILE_BYTES: Final = 100_000
_SETTLE_S: Final = 5.0  # for the third copies and the last beacon


def throughput(folder: Path | None, clients: list[int], rounds: int, seconds: float) -> dict[int, Figures]:
    """Median transactions a second, by number of clients."""
    runs: dict[int, dict[str, list[float]]] = {count: {"without": [], "with": []} for count in clients}

    def measure(rig: Rig, variant: str) -> None:
        for count in clients:
            commit.measure(rig, count, 1)
            runs[count][variant].append(commit.measure(rig, count, seconds).tps)

    with Rig(folder) as rig:
        agent = Agent(rig)
        commit.prepare(rig)
        with distant_stores(rig, ROUND_TRIP_S / 2), rig.ours():
            for _ in range(rounds):
                measure(rig, "without")
                with agent.running(), agent.waited_for():
                    measure(rig, "with")
    return {count: {name: median(tps) for name, tps in each.items()} for count, each in runs.items()}


def latency(folder: Path | None, seconds: float) -> Figures:
    """Median milliseconds of commits without and with a file, which alternate."""
    took: dict[str, list[float]] = {"plain": [], "file": []}
    with Rig(folder) as rig:
        agent = Agent(rig)
        rig.sql("CREATE TABLE attachments (name text)")
        with (
            distant_stores(rig, ROUND_TRIP_S / 2),
            rig.ours(),
            agent.running(),
            agent.waited_for(),
            rig.connect() as db,
        ):
            end = time.monotonic() + seconds
            while time.monotonic() < end:
                for variant, times in took.items():
                    name, content = os.urandom(20).hex(), os.urandom(FILE_BYTES)
                    began = time.monotonic()
                    if variant == "file":
                        (agent.folder / name).write_bytes(content)
                    db.execute("INSERT INTO attachments VALUES (%s)", (name,))
                    times.append((time.monotonic() - began) * 1000)
    return {name: median(times) for name, times in took.items()}


def idle(folder: Path | None, seconds: float) -> Figures:
    """The agent's requests while no file changes and a client commits once a second. Proxies count them."""
    with Rig(folder) as rig, ExitStack() as stack:
        agent = Agent(rig)
        rig.sql("CREATE TABLE commits (at timestamptz)")
        stack.enter_context(rig.ours())
        proxies = {name: stack.enter_context(FaultProxy(int(rig.address(name).rpartition(":")[2]))) for name in STORES}
        addresses = {name: f"127.0.0.1:{proxy.port}" for name, proxy in proxies.items()}
        with rig.with_addresses(addresses), agent.running(), agent.waited_for():
            agent.until_stored()
            time.sleep(_SETTLE_S)
            requests, cpu_s = sum(proxy.requests for proxy in proxies.values()), agent.cpu_s()
            for _ in range(round(seconds)):
                rig.sql("INSERT INTO commits VALUES (now())")
                time.sleep(1)
            return {
                "seconds": seconds,
                "requests": sum(proxy.requests for proxy in proxies.values()) - requests,
                "cpu_percent": (agent.cpu_s() - cpu_s) / seconds * 100,
                "peak_mb": agent.peak_mb(),
            }
