"""Suspends processes of a PostgreSQL server. The kernel still acknowledges packets for them."""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager, suppress

import psutil

from tests.support.postgres.cluster import Cluster
from tests.support.waiting import Polls


@contextmanager
def suspended(cluster: Cluster) -> Iterator[None]:
    postmaster = psutil.Process(int((cluster.server.data_dir / "postmaster.pid").read_text().splitlines()[0]))
    processes = [postmaster, *postmaster.children(recursive=True)]
    for process in processes:
        with suppress(psutil.NoSuchProcess):  # a backend has just ended
            process.suspend()
    try:
        yield
    finally:
        for process in processes:
            with suppress(psutil.NoSuchProcess):
                process.resume()


@asynccontextmanager
async def without_background_writer(cluster: Cluster) -> AsyncIterator[None]:
    """Suspends the process that adds a record to the WAL every 15 seconds, for tests that count what is written."""
    query = "SELECT pid FROM pg_stat_activity WHERE backend_type = 'background writer' AND wait_event_type = 'Activity'"
    async for _ in Polls("idle background writer"):
        if idle := await cluster.sql(query):  # so it holds no lock
            break
    writer = psutil.Process(idle[0][0])
    writer.suspend()
    try:
        yield
    finally:
        writer.resume()
