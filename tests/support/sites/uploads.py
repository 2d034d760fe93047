"""An application that saves a file, commits a row for it, and records each confirmed upload."""

from __future__ import annotations

import asyncio
import hashlib
import os
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from itertools import count
from pathlib import Path

import psycopg

from tests.support.invariant import check_invariant
from tests.support.postgres.cluster import Cluster
from tests.support.waiting import delay, until

_numbers = count()


class Uploads:
    """``confirmed``: the SHA-256 of each path. ``longest_s``: the longest time that one save has taken."""

    def __init__(self) -> None:
        self.confirmed: dict[str, str] = {}
        self.longest_s = 0.0

    @asynccontextmanager
    async def running(self, primary: Cluster, folder: Path, clients: int = 3) -> AsyncIterator[None]:
        """The clients end when their server does."""
        tasks = [asyncio.create_task(self._upload(primary, folder)) for _ in range(clients)]
        try:
            yield
        finally:
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)

    async def _upload(self, primary: Cluster, folder: Path) -> None:
        with suppress(psycopg.OperationalError):
            async with await psycopg.AsyncConnection.connect(primary.dsn(), autocommit=True) as connection:
                warnings: list[object] = []
                connection.add_notice_handler(warnings.append)
                while not warnings:
                    number = next(_numbers)
                    path, content = f"{number // 10}/{number}", os.urandom(2**20 + 1 if number % 25 == 0 else 5000)
                    save(folder / path, content)
                    began = time.monotonic()
                    await connection.execute("INSERT INTO uploads VALUES (%s)", (path,))
                    self.longest_s = max(self.longest_s, time.monotonic() - began)
                    if not warnings:
                        self.confirmed[path] = hashlib.sha256(content).hexdigest()
                    await delay(0.03)

    async def progress(self, more: int = 20) -> None:
        wanted = len(self.confirmed) + more
        await until(lambda: len(self.confirmed) >= wanted, f"{more} more uploads")

    async def check(self, primary: Cluster, folder: Path) -> None:
        """Every confirmed upload has its row and its content."""
        rows = {path for (path,) in await primary.sql("SELECT path FROM uploads")}
        lost = [path for path, digest in self.confirmed.items() if path not in rows or _digest(folder / path) != digest]
        check_invariant(not lost, f"{len(lost)} of {len(self.confirmed)} confirmed uploads are lost: {lost[:5]}")


def save(path: Path, content: bytes) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_bytes(content)


def _digest(path: Path) -> str:
    return hashlib.sha256(path.read_bytes()).hexdigest() if path.exists() else ""
