"""Measures the DRaaS server's memory while one store does not respond and the primary writes at full speed.

    python -m tests.system.acceptance.memory --minutes 10

Beyond a limit, the DRaaS server removes what a store misses from its memory, and copies it later (quorum/appender.py).
The curve must therefore be flat. The slope over the second half is printed. The load is random bytes with local
commits, and some commits that wait for the DRaaS server.
"""

from __future__ import annotations

import argparse
import asyncio
import statistics
import time
from collections.abc import Callable
from dataclasses import dataclass

import psycopg

from tests.support.fault_proxy import Fault, FaultProxy
from tests.support.sites.protect_process import Process, Site, commit_clients, site
from tests.support.waiting import next_poll
from threefold.kernel.lsn import Lsn

AWAY = "S3"


@dataclass(frozen=True)
class Sample:
    seconds: float
    rss: int  # bytes
    settled: int  # bytes of WAL on two stores


@dataclass(frozen=True)
class Curve:
    samples: list[Sample]
    acked: int  # commits that waited for the DRaaS server

    @property
    def peak(self) -> int:
        return max(each.rss for each in self.samples)

    @property
    def written(self) -> int:
        return self.samples[-1].settled - self.samples[0].settled

    def slope(self) -> float:
        """Returns the growth of the memory per byte of WAL over the second half, by least squares."""
        later = self.samples[len(self.samples) // 2 :]
        return statistics.linear_regression([each.settled for each in later], [each.rss for each in later]).slope

    def summary(self) -> str:
        later = self.samples[len(self.samples) // 2 :]
        spread = f"{min(each.rss for each in later) / 1e6:.0f} to {max(each.rss for each in later) / 1e6:.0f} MB"
        return (
            f"{self.samples[-1].seconds:.0f} s, {self.written / 1e6:.0f} MB of WAL, {self.acked} confirmed commits: "
            f"peak {self.peak / 1e6:.0f} MB, second half {spread}, slope {self.slope() * 1e6:+.0f} bytes per MB of WAL"
        )


async def measure(
    *, seconds: float, megabytes: float, every: float = 0.25, say: Callable[[str], None] = lambda _: None
) -> Curve:
    """Measures until the time is over or enough WAL is on two stores."""
    async with site(settings={"max_wal_size": "1GB"}) as here:
        with FaultProxy(here.stores[AWAY].port) as proxy:
            here.ports[AWAY] = proxy.port
            here.configure()
            protecting = here.run("protect", log="protect", forked=False)  # a fork has the modules of all commands
            await protecting.wait_for_output('"streaming"')
            async with commit_clients(here, 2) as clients:
                await clients.progress(20)
                proxy.do(Fault.BLACK_HOLE)
                load = [asyncio.create_task(_load(here)) for _ in range(2)]
                try:
                    samples = await _sample(here, protecting, seconds, megabytes, every, say)
                finally:
                    for each in load:
                        each.cancel()
                    await asyncio.gather(*load, return_exceptions=True)
                await clients.progress(5)
                leader = await here.leader()
                assert leader is not None
                assert next(line for line in leader.stores if line.name == AWAY).state == "silent"
                return Curve(samples, len(clients.acked))


async def _load(here: Site) -> None:
    """Writes random bytes, which do not compress, in units of 10 MB with local commits."""
    async with await psycopg.AsyncConnection.connect(here.primary.dsn(), autocommit=True) as connection:
        await connection.execute("SET synchronous_commit = local")
        while True:
            await connection.execute(
                "SELECT pg_logical_emit_message(false, 'load', string_agg(gen_random_uuid()::text, ''))"
                " FROM generate_series(1, 290000)"
            )
            # More than the DRaaS server can process would only fill the primary's disk.
            while await _lag_bytes(connection) > 64 * 2**20:
                await next_poll()


async def _lag_bytes(connection: psycopg.AsyncConnection[tuple[object, ...]]) -> int:
    cursor = await connection.execute(
        "SELECT pg_current_wal_lsn() - coalesce(max(flush_lsn), pg_current_wal_lsn()) FROM pg_stat_replication"
    )
    row = await cursor.fetchone()
    assert row is not None
    return int(str(row[0]))


async def _sample(
    here: Site, protecting: Process, seconds: float, megabytes: float, every: float, say: Callable[[str], None]
) -> list[Sample]:
    samples: list[Sample] = []
    began = said = time.monotonic()

    def over() -> bool:
        return bool(samples) and (
            samples[-1].seconds >= seconds or samples[-1].settled - samples[0].settled >= megabytes * 10**6
        )

    while not over():
        await next_poll(every)
        ((flushed,),) = await here.primary.sql("SELECT max(flush_lsn)::text FROM pg_stat_replication")
        now = time.monotonic()
        if flushed is not None:
            samples.append(Sample(now - began, protecting.rss(), int(Lsn.parse(flushed))))
        if now - said > 15:
            said = now
            last = samples[-1]
            written = (last.settled - samples[0].settled) / 1e6
            say(f"{last.seconds:5.0f} s {last.rss / 1e6:5.0f} MB {written:7.0f} MB of WAL")
    return samples


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--minutes", type=float, default=10)
    given = parser.parse_args()
    curve = asyncio.run(
        measure(seconds=given.minutes * 60, megabytes=10**9, every=1, say=lambda text: print(text, flush=True))
    )
    print(curve.summary())


if __name__ == "__main__":
    main()
