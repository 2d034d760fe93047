"""`python -m bench.failover`: measures the time from the kill of the primary to the first write at the other site.

Each round restores the same folder (prepared.py) and starts new processes: three storage servers, a primary, the DRaaS
server, and the agent of the recovery site, with the automatic, strict policy. Then the primary is killed with -9 and
its data folder is moved away, while a client commits continuously to the site that accepts writes. With a warm standby,
the fail-over is automatic. With a cold one, there is no standby and no agent that decides, so `threefold failover` is
started together with the kill.

- *seen*: the agent reports a failure; *decided*: it begins to write the order of the switch to the stores;
- *serving*: the standby is promoted; *first write*: a COMMIT returned, so it is on two of three stores again;
- *decision to first write*, in phases: *fence* (the order, and sealing the log), *complete* (the last WAL is replayed),
  *promote*, and *confirm* (the DRaaS server takes over, and the client's COMMIT returns). The times are those in the
  journal's steps and the client's, on one clock. The benchmark sends no request to the stores during the switch;
- *lost*: the number of rows whose COMMIT returned, but which are missing afterwards. It must be 0.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import os
import shutil
import statistics
import sys
import tempfile
import threading
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, field
from datetime import datetime
from itertools import pairwise
from pathlib import Path
from typing import Any, Final

import psycopg
from psycopg.conninfo import make_conninfo

from bench.machine import machine
from bench.prepared import restore_prepared
from threefold.host.init.create import create_home, random_ports
from threefold.host.up.stack import Stack
from threefold.kernel.clock import Clock, SystemClock
from threefold.postgres.server.process import Server
from threefold.protect.components import Components, journal_of, open_parts
from threefold.protect.sites.agent_beacon import read_agent
from threefold.settings.home import Home

_READY_S: Final = 600.0
_BACK_S: Final = 600.0
_POLL_S: Final = 0.05  # each poll reads from all three stores, so more frequent polls would affect the measurement
_ILL: Final = frozenset({"service-disruption", "network-failure", "site-failure"})
_INSERT_ROWS: Final = (  # of 1 kB each
    "INSERT INTO bulk SELECT n, (SELECT string_agg(md5((n * 31 + k)::text), '') FROM"
    " generate_series(1, 30) k) FROM generate_series(%s::bigint, %s::bigint) n"
)
PARTS: Final = ("seen", "decided", "serving", "first_write")
PHASES: Final = ("fence", "complete", "promote", "confirm")
_PHASE_LIMITS: Final = ("decided", "fenced", "promoting", "serving", "first_write")


@dataclass(frozen=True)
class Load:
    """The client commits for ``seconds`` before the kill, and pauses for ``retry_s`` after a failed connection."""

    seconds: float
    retry_s: float


@dataclass
class _Client:
    """Commits continuously to the site that accepts writes. ``first_write``: the first COMMIT at the recovery site."""

    acked: list[int] = field(default_factory=list)
    first_write: datetime | None = None
    stop: threading.Event = field(default_factory=threading.Event)

    def run(self, home: Home, clock: Clock, retry_s: float) -> None:
        number, conninfo = 0, _multi_host_conninfo(home)
        while not self.stop.wait(retry_s):
            with suppress(psycopg.OperationalError), psycopg.connect(conninfo, autocommit=True) as connection:
                switched = connection.info.port != home.primary_port
                while not self.stop.is_set():
                    number += 1
                    connection.execute("INSERT INTO acked VALUES (%s)", (number,))
                    self.acked.append(number)
                    if switched and self.first_write is None:
                        self.first_write = clock.now()


async def prepare(base: Path, megabytes: int, standby: str, clock: Clock) -> Path:
    """Create the folder that every round starts with: a filled database, a snapshot and a ready standby."""
    folder = base / "home"
    await asyncio.to_thread(create_home, folder, ports=random_ports(), standby=standby, policy="automatic")
    home = Home.at(folder)
    async with _running(home, clock) as (stack, parts):
        await asyncio.to_thread(_fill, home, megabytes)
        await stack.run("snapshot")
        if standby == "warm":
            await _ready(parts, home, clock)
    folder.rename(base / "prepared")
    return base / "prepared"


async def one_round(prepared: Path, clock: Clock, load: Load) -> dict[str, float]:
    """Run one round. Returns the seconds since the kill for each part, and the number of lost rows."""
    folder = prepared.with_name("home")
    folder.mkdir(exist_ok=True)
    if _renamed_data_dir(folder / "primary").exists():
        _renamed_data_dir(folder / "primary").rename(folder / "primary")
    await asyncio.to_thread(restore_prepared, prepared, folder)
    await asyncio.to_thread(os.sync)  # write the copied data to the disk before the measurement
    home = Home.at(folder)
    async with _running(home, clock) as (stack, parts):
        if home.settings.recovery.standby == "warm":
            await _ready(parts, home, clock)
        await asyncio.to_thread(_write_segment, home)
        client = _Client()
        commits = asyncio.create_task(asyncio.to_thread(client.run, home, clock, load.retry_s))
        try:
            await clock.sleep(load.seconds)
            found = await _kill_and_measure(home, stack, parts, client)
        finally:
            client.stop.set()
        await commits
        return {**found, "lost": await asyncio.to_thread(_lost, home, client.acked)}


@asynccontextmanager
async def _running(home: Home, clock: Clock) -> AsyncIterator[tuple[Stack, Components]]:
    stack = Stack(home, clock, lambda _, __: None, logs_to_files=True)
    async with open_parts(home.settings) as parts:
        try:
            await stack.start_stores()
            await stack.start_primary()
            await stack.start_standby()
            await stack.start_protect()
            yield stack, parts
        finally:
            await stack.stop()
            for data in (home.primary, home.folder / "recovered"):
                Server(stack.primary.server.binaries, data, 0).kill()


def _fill(home: Home, megabytes: int) -> None:
    with psycopg.connect(home.superuser_conninfo(), autocommit=True) as connection:
        connection.execute("CREATE TABLE acked (n bigint PRIMARY KEY)")
        connection.execute("CREATE TABLE bulk (id bigint, filler text)")
        for part in range(max(1, megabytes // 100)):
            connection.execute(
                _INSERT_ROWS,
                (part * 100_000, part * 100_000 + megabytes * 1000 // max(1, megabytes // 100) - 1),
            )


def _write_segment(home: Home) -> None:
    """Write one and a half segments of WAL, the average state of a log. The snapshot left an almost empty segment."""
    with psycopg.connect(home.superuser_conninfo(), autocommit=True) as connection:
        connection.execute(_INSERT_ROWS, (1, 24_000))


async def _ready(parts: Components, home: Home, clock: Clock) -> None:
    """Wait until the agent reports a healthy primary and a ready standby."""
    site = home.settings.sites()[1].name
    until = clock.monotonic() + _READY_S
    while clock.monotonic() < until:
        agent = await read_agent(parts.stores, site, parts.keyring)
        if agent is not None and agent.verdict == "healthy" and agent.copy_ready:
            return
        await clock.sleep(0.2)
    raise TimeoutError("the recovery site is not ready")


async def _kill_and_measure(home: Home, stack: Stack, parts: Components, client: _Client) -> dict[str, float]:
    clock, site = parts.clock, home.settings.sites()[1].name
    warm = home.settings.recovery.standby == "warm"
    times: dict[str, datetime] = {}
    killed = clock.now()
    async with asyncio.timeout(_BACK_S), asyncio.TaskGroup() as group:
        group.create_task(asyncio.to_thread(_lose_primary, stack.primary.server, home.primary))
        if not warm:
            group.create_task(stack.run("failover", "--here", "--yes", "--reason", "the primary was killed"))
        while client.first_write is None:
            agent = await read_agent(parts.stores, site, parts.keyring) if warm and not times else None
            if agent is not None and agent.verdict in _ILL:
                times["seen"] = clock.now()
            await clock.sleep(_POLL_S)
        client.stop.set()
    for step in (await journal_of(parts).read()).all[-1].steps:
        times[{"ordered": "decided"}.get(step.kind.value, step.kind.value)] = datetime.fromisoformat(step.at)
    times["first_write"] = client.first_write
    found = {name: times[name] - killed for name in PARTS if name in times}
    for phase, (begin, end) in zip(PHASES, pairwise(_PHASE_LIMITS), strict=True):
        found[phase] = times[end] - times[begin]
    found["decision_to_first_write"] = times["first_write"] - times["decided"]
    return {name: round(took.total_seconds(), 3) for name, took in found.items()}


def _lose_primary(server: Server, data: Path) -> None:
    """Kill the primary and rename its data folder. Runs in a thread, so waiting for the processes is not measured.

    The next round renames the folder back, so that it copies only the changed files.
    """
    server.kill()
    data.rename(_renamed_data_dir(data))


def _renamed_data_dir(data: Path) -> Path:
    return data.parent.with_name("burnt")


def _multi_host_conninfo(home: Home) -> str:
    ports = f"{home.primary_port},{home.settings.recovery.listen.rpartition(':')[2]}"
    two = make_conninfo(home.superuser_conninfo(), host="127.0.0.1,127.0.0.1", port=ports)
    return make_conninfo(two, target_session_attrs="read-write", connect_timeout=2)


def _lost(home: Home, acked: list[int]) -> int:
    with psycopg.connect(_multi_host_conninfo(home)) as connection:
        there = {row[0] for row in connection.execute("SELECT n FROM acked")}
    return len(set(acked) - there)


def summary(rounds: list[dict[str, float]]) -> dict[str, Any]:
    """The median and the maximum of each part."""
    answer: dict[str, Any] = {"rounds": len(rounds), "lost": sum(each["lost"] for each in rounds)}
    for part in (*PARTS, *PHASES, "decision_to_first_write"):
        times = [each[part] for each in rounds if part in each]
        if times:
            answer[part] = {"median": round(statistics.median(times), 3), "worst": max(times)}
    return answer


def show(found: dict[str, Any]) -> None:
    at = found["machine"]
    print(f"{at['date']}; {at['cores']} x {at['cpu']}, {at['memory_gb']} GB; load before: {at['load_before']}\n")
    _table(found["cases"], PARTS, digits=1)
    print("\nSeconds since the kill: median (worst).\n")
    _table(found["cases"], (*PHASES, "decision_to_first_write"), digits=2)
    print("\nSeconds for each phase: median (worst).")


def _table(cases: list[dict[str, Any]], parts: tuple[str, ...], *, digits: int) -> None:
    print(f"| standby | database | rounds | {' | '.join(parts).replace('_', ' ')} | lost |")
    print("|---" * (len(parts) + 4) + "|")
    for case in cases:
        cells = [
            f"{case[part]['median']:.{digits}f} ({case[part]['worst']:.{digits}f})" if part in case else ""
            for part in parts
        ]
        size = f"{case['megabytes'] / 1000:g} GB"
        print(f"| {case['standby']} | {size} | {case['rounds']} | {' | '.join(cells)} | {case['lost']:g} |")


def main() -> None:
    parser = argparse.ArgumentParser(
        prog="python -m bench.failover", description="Kill the primary and measure the fail-over."
    )
    parser.add_argument("--rounds", type=int, default=20, help="for each size; a warm round takes about 15 s")
    parser.add_argument("--seconds", type=float, default=2, help="how long the client commits before the kill")
    parser.add_argument("--retry-ms", type=float, default=50, help="the client's pause after a failed connection")
    parser.add_argument("--megabytes", type=int, nargs="+", default=[100, 1000, 5000])
    parser.add_argument("--standby", choices=("warm", "cold"), nargs="+", default=["warm", "cold"])
    parser.add_argument(
        "--dir", type=Path, help="a folder on the disk to measure; default: the system's temporary folder"
    )
    parser.add_argument("--json", action="store_true", help="print only one JSON object to stdout")
    options = parser.parse_args()
    load = Load(options.seconds, options.retry_ms / 1000)
    found: dict[str, Any] = {"machine": machine(), "cases": []}
    for standby in options.standby:
        for megabytes in options.megabytes:
            rounds = []
            if options.dir is not None:
                options.dir.mkdir(parents=True, exist_ok=True)
            base = Path(tempfile.mkdtemp(prefix="threefold-bench-", dir=options.dir))
            base.chmod(0o755)
            try:
                prepared = asyncio.run(prepare(base, megabytes, standby, SystemClock()))
                for number in range(options.rounds):
                    rounds.append(asyncio.run(one_round(prepared, SystemClock(), load)))
                    done = f"{standby}, {megabytes} MB, round {number + 1}"
                    print(f"... {done}: {rounds[-1]}", file=sys.stderr, flush=True)
            finally:
                shutil.rmtree(base, ignore_errors=True)
            found["cases"].append({"standby": standby, "megabytes": megabytes, **summary(rounds)})
    if options.json:
        print(json.dumps(found))
    else:
        show(found)


if __name__ == "__main__":
    main()
