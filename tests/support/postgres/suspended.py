"""Suspends all processes of a PostgreSQL server. The kernel still acknowledges packets for them."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager, suppress

import psutil

from tests.support.postgres.cluster import Cluster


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
