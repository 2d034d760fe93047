"""`python -m bench.bill`: counts the requests of a busy system at its stores, and times its commits.

Each case runs the processes of `threefold up`: the DRaaS server, a files agent, the console, the watcher of mass
changes, the CRM and the plan. Commits arrive at random times, the same in each case. The stores are behind bench.relay.

- *free*: three stores without request prices. The times of the other cases are compared with this one.
- *async*: the same with ``max_lag = "10s"``.
- *one*, *three*: S1 charges for requests, or all three do.
- *watched*: like *one*, while a session such as the console's keeps the leader awake.
- *warm*: like *one*, with the agent of a warm standby and a sentinel, and without files.

Listings and deletions count as writes. Some work is done only every hour: ``--seconds 3600`` includes it.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import random
import sys
import tempfile
from collections.abc import AsyncIterator, Callable, Mapping
from contextlib import asynccontextmanager
from dataclasses import dataclass
from pathlib import Path
from statistics import median, quantiles
from typing import Final

import psycopg

from bench.counted_stack import CountedStack, Requests, usd_a_year, writes_in
from threefold.host.init.create import Ports, create_home, free_ports
from threefold.host.process_table import ProcessRole, roles_under_up
from threefold.host.up.restarts import RestartCallbacks
from threefold.kernel.clock import SystemClock
from threefold.settings.home import Home

_CLIENTS: Final = 8
_RELAY_HOST: Final = "127.0.0.1"


@dataclass(frozen=True, slots=True)
class Case:
    """A set-up to measure. ``charging`` names the stores with request prices."""

    charging: tuple[str, ...] = ()
    is_async: bool = False
    is_watched: bool = False
    standby: str = "cold"


CASES: Final = {
    "free": Case(),
    "async": Case(is_async=True),
    "one": Case(("S1",)),
    "three": Case(("S1", "S2", "S3")),
    "watched": Case(("S1",), is_watched=True),
    "warm": Case(("S1",), standby="warm"),
}


@dataclass(frozen=True, slots=True)
class Load:
    """The commits a second, the round trip to the stores, and the seconds before and of the count."""

    commits_s: float = 10.0
    round_trip_s: float = 0.06
    settle_s: float = 75.0
    count_s: float = 180.0


@dataclass(frozen=True, slots=True)
class Bill:
    """The requests that each store has received in ``seconds``, and the duration of each commit."""

    requests: Mapping[str, Requests]
    commits_ms: list[float]
    seconds: float

    def writes_s(self, store: str) -> float:
        return writes_in(self.requests[store]) / self.seconds

    @property
    def writes_per_commit(self) -> float:
        return sum(map(writes_in, self.requests.values())) / len(self.commits_ms)

    @property
    def median_ms(self) -> float:
        return median(self.commits_ms)

    @property
    def p99_ms(self) -> float:
        return quantiles(self.commits_ms, n=100, method="inclusive")[-1]


async def measure(folder: Path, case: Case, load: Load, port: Callable[[], int]) -> Bill:
    """Run one case in the new ``folder``. ``port`` returns a free port."""
    stack = CountedStack(await asyncio.to_thread(_create, folder, case, port))
    try:
        await stack.start_stores()
        async with _distance(stack.home, load.round_trip_s, port):
            await _start(stack, case)
            dsn, name = stack.home.superuser_conninfo(), "threefold status" if case.is_watched else "bench"
            async with await psycopg.AsyncConnection.connect(dsn, autocommit=True, application_name=name) as session:
                await session.execute("CREATE TABLE events (at timestamptz)")
                await _commit_for(dsn, case, load.commits_s, load.settle_s)
                stack.by_store.clear()
                commits_ms = await _commit_for(dsn, case, load.commits_s, load.count_s)
                counted = {store: each.copy() for store, each in sorted(stack.by_store.items())}
            await _stop(stack)
            return Bill(counted, commits_ms, load.count_s)
    finally:
        await _stop(stack)


def _create(folder: Path, case: Case, port: Callable[[], int]) -> Home:
    """Create a trial's folder with the settings of ``case``."""
    ports = Ports(port(), (port(), port(), port()), port(), port(), port(), port(), port())
    create_home(folder, ports=ports, standby=case.standby)
    config = Home.at(folder).config
    text = config.read_text().replace("[[store]]\n", "[[store]]\nat_site = false\n")
    for store in case.charging:
        text = text.replace(f'"own-{store}"', '"aws-s3"')
    if case.is_async:
        text = text.replace('durability = "sync"', 'durability = "async"').replace('max_lag = "1s"', 'max_lag = "10s"')
    if case.standby == "cold":
        uploads = folder.with_name(f"{folder.name}-uploads")
        uploads.mkdir()
        (uploads / "offer.txt").write_text("an offer")
        text += f'\n[[files]]\nname = "uploads"\npath = "{uploads}"\n'
    config.write_text(text)
    return Home.at(folder)


@asynccontextmanager
async def _distance(home: Home, round_trip_s: float, free_port: Callable[[], int]) -> AsyncIterator[None]:
    """Put a relay before the running stores, and name it in the settings."""
    text, pairs = home.config.read_text(), []
    for store in home.local_stores:
        port = free_port()
        address = home.address(store)
        text = text.replace(f'{address}"', f'{_RELAY_HOST}:{port}"')
        pairs.append(f"{port}:{address.rpartition(':')[2]}")
    home.config.write_text(text)
    pipe = asyncio.subprocess.PIPE
    relay = await asyncio.create_subprocess_exec(sys.executable, "-m", "bench.relay", *pairs, stdin=pipe, stdout=pipe)
    assert relay.stdin is not None
    assert relay.stdout is not None
    try:
        await relay.stdout.readline()
        relay.stdin.write(json.dumps({"delay": round_trip_s / 2}).encode() + b"\n")
        await relay.stdout.readline()
        yield
    finally:
        relay.stdin.close()
        await relay.wait()


async def _start(stack: CountedStack, case: Case) -> None:
    reports = RestartCallbacks(print, print)
    await stack.start_primary()
    await stack.start_standby()
    await stack.start_protect()
    await stack.start_agents(stack.home.settings.files_standbys, reports)
    await stack.primary.make_synchronous()
    await stack.start_crm()
    await stack.start_console(reports)
    if ProcessRole.WATCH in roles_under_up(stack.home):
        await stack.keep_role(ProcessRole.WATCH, reports)
    if case.standby == "warm":
        await stack.keep("sentinel", ["sentinel"], reports)
    await stack.snapshot()


async def _stop(stack: CountedStack) -> None:
    await stack.stop_process("sentinel")
    await stack.stop()


async def _commit_for(dsn: str, case: Case, commits_s: float, seconds: float) -> list[float]:
    """Commit at random times for ``seconds``, and return the milliseconds of each commit."""
    clock, chance, taken_ms = SystemClock(), random.Random(1), []
    began = clock.monotonic()
    times = iter(sorted(began + chance.uniform(0, seconds) for _ in range(round(commits_s * seconds))))
    options = f"-c synchronous_commit={'remote_write' if case.is_async else 'on'}"

    async def client() -> None:
        async with await psycopg.AsyncConnection.connect(dsn, autocommit=True, options=options) as session:
            for due in times:
                await clock.sleep(max(due - clock.monotonic(), 0))
                sent = clock.monotonic()
                await session.execute("INSERT INTO events VALUES (now())")
                taken_ms.append(1000 * (clock.monotonic() - sent))

    await asyncio.gather(clock.sleep(seconds), *(client() for _ in range(_CLIENTS)))
    return taken_ms


def _show(name: str, bill: Bill, free: Bill | None, *, keys: bool) -> None:
    rates = ", ".join(f"{store} {bill.writes_s(store):.2f}" for store in bill.requests)
    usd = sum(usd_a_year(bill.requests[store], bill.seconds) for store in CASES[name].charging)
    print(f"{name}: writes a second: {rates}; {bill.writes_per_commit:.2f} a commit; {usd:.0f} USD a year")
    ratios = f" ({bill.median_ms / free.median_ms:.2f} and {bill.p99_ms / free.p99_ms:.2f} of free)" if free else ""
    print(f"  commits: median {bill.median_ms:.1f} ms, p99 {bill.p99_ms:.1f} ms{ratios}", flush=True)
    for (kind, key), count in bill.requests["S1"].most_common() if keys else ():
        print(f"  {count / bill.seconds:7.3f}  {kind:5}  {key}", flush=True)


def main() -> None:
    usual = Load()
    parser = argparse.ArgumentParser(prog="python -m bench.bill", description="Count the requests of a busy system.")
    parser.add_argument("--cases", nargs="+", choices=CASES, default=list(CASES))
    parser.add_argument("--rate", type=float, default=usual.commits_s, help="commits a second")
    parser.add_argument("--round-trip", type=float, default=usual.round_trip_s, help="seconds to a store and back")
    parser.add_argument("--settle", type=float, default=usual.settle_s, help="seconds before the count begins")
    parser.add_argument("--seconds", type=float, default=usual.count_s, help="duration of the count")
    parser.add_argument("--keys", action="store_true", help="show the requests to S1 by key")
    options = parser.parse_args()
    load = Load(options.rate, options.round_trip, options.settle, options.seconds)
    bills: dict[str, Bill] = {}
    with tempfile.TemporaryDirectory(prefix="threefold-bill-") as folder:
        Path(folder).chmod(0o755)  # PostgreSQL may run as another user
        for name in options.cases:
            bill = asyncio.run(measure(Path(folder) / name, CASES[name], load, free_ports(12).pop))
            _show(name, bill, bills.get("free"), keys=options.keys)
            bills[name] = bill


if __name__ == "__main__":
    main()
