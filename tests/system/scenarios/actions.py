"""The actions of the scenarios: faults, repairs and pauses, each with a description."""

from __future__ import annotations

import signal
import time
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

import psutil
import psycopg

from tests.support.waiting import delay
from tests.system.scenarios.network import STORES
from tests.system.scenarios.testbed import TwoSiteTestbed


@dataclass(frozen=True, slots=True)
class Action:
    """Something that is done to a testbed."""

    description: str
    do: Callable[[TwoSiteTestbed], Awaitable[None] | None]

    async def __call__(self, testbed: TwoSiteTestbed) -> None:
        done = self.do(testbed)
        if done is not None:
            await done

    def __str__(self) -> str:
        return self.description


def kill_postgres() -> Action:
    return Action("PostgreSQL of the primary is killed", lambda testbed: testbed.primary.kill())


def stall_postgres(seconds: float) -> Action:
    """Stops all its processes for a while, as on a machine that is overloaded or migrated."""

    async def stall(testbed: TwoSiteTestbed) -> None:
        pid = testbed.primary.pid
        assert pid is not None
        stopped = [psutil.Process(pid), *psutil.Process(pid).children(recursive=True)]
        _signal(stopped, signal.SIGSTOP)
        try:
            await delay(seconds)
        finally:
            _signal(stopped, signal.SIGCONT)

    return Action(f"the primary stalls for {seconds:g} s", stall)


def lose_host(host: str) -> Action:
    """Powers a host off. The links go first, so that no connection is reset."""

    def gone(testbed: TwoSiteTestbed) -> None:
        testbed.net.isolate(host)
        testbed.net.links(host, "observer", cut=True)
        testbed.net.namespaces[host].kill()

    return Action(f"host {host} loses its power", gone)


def kill_part(part: str) -> Action:
    return Action(f"{part} is killed", lambda testbed: testbed.kill(part))


def cut(host: str, *from_: str, one_way: bool = False) -> Action:
    arrow = "to" if one_way else "and"
    return Action(
        f"no packet passes from {host} {arrow} {', '.join(from_)}",
        lambda testbed: testbed.net.links(host, from_, one_way=one_way, cut=True),
    )


def isolate(host: str) -> Action:
    return Action(f"{host} is isolated", lambda testbed: testbed.net.isolate(host))


def between(host: str, *others: str, one_way: bool = False, **how: Any) -> Action:
    description = ", ".join(f"{name} {value}" for name, value in how.items())
    return Action(
        f"{description} between {host} and {', '.join(others)}",
        lambda testbed: testbed.net.links(host, others, one_way=one_way, **how),
    )


def everywhere(**how: Any) -> Action:
    """Changes the links between all hosts, except those of the observer."""
    hosts = ("primary", "recovery", *STORES, "third")
    description = ", ".join(f"{name} {value}" for name, value in how.items())
    return Action(f"{description} on every link", lambda testbed: testbed.net.links(hosts, hosts, **how))


def repair_links() -> Action:
    return Action("all links are repaired", lambda testbed: testbed.net.repair_links())


def wait(seconds: float) -> Action:
    return Action(f"{seconds:g} s pass", lambda _: delay(seconds))


def start_store(store: str) -> Action:
    return Action(f"{store} is started again", lambda testbed: testbed.start_store(store))


def start_second_draas(host: str = "primary") -> Action:
    async def start(testbed: TwoSiteTestbed) -> None:
        testbed.start_protect(host, "--wait", part="protect-second")
        await testbed.processes["protect-second"].wait_for_output("waiting")

    return Action(f"a second DRaaS server waits at {host}", start)


def set_clock_offset(host: str, seconds: int) -> Action:
    async def shift(testbed: TwoSiteTestbed) -> None:
        testbed.clocks[host].set_offset(seconds)
        if host == "primary":
            before = time.time()
            ((now,),) = await testbed.sql(host, "SELECT extract(epoch FROM clock_timestamp())::float")
            assert before - 1 < now - seconds < time.time() + 1, "PostgreSQL does not use the clock of its host"

    return Action(f"the clock of {host} is off by {seconds} s", shift)


def fill_wal_disk(disk: str) -> Action:
    """Fills the small file system of pg_wal and writes until PostgreSQL needs a new segment."""

    async def fill(testbed: TwoSiteTestbed) -> None:
        with suppress(OSError), (testbed.home / disk / "ballast").open("ab", buffering=0) as file:
            while True:
                file.write(bytes(1 << 16))
        # PostgreSQL first uses the preallocated segments.
        with suppress(psycopg.Error):
            await testbed.sql("primary", "CREATE TABLE import (x text)")
            for _ in range(30):
                await testbed.sql("primary", "INSERT INTO import SELECT md5(i::text) FROM generate_series(1, 200000) i")

    return Action("the disk of pg_wal is full", fill)


def start_postgres() -> Action:
    return Action("the old primary is started again", lambda testbed: testbed.start_primary())


def _signal(processes: list[psutil.Process], number: int) -> None:
    for process in processes:
        with suppress(psutil.NoSuchProcess):
            process.send_signal(number)
