"""Uploads attachments through an application, records which it has confirmed, and downloads them again."""

from __future__ import annotations

import asyncio
import random
from collections.abc import AsyncIterator, Collection
from contextlib import asynccontextmanager

import httpx

from tests.support.applications.application import Application
from tests.support.postgres.cluster import Cluster
from tests.support.waiting import delay, until

_CLIENTS = 4
_NAMES = ("contract-{}.pdf", "Angebot für Müller {}.txt", "见积 {}.bin")
_SIZES = (1, 900, 20_000, 20_000, 100_000, 300_000, 2_500_000)
_REPEATED = 5  # every fifth upload has the same content: Redmine then points the row to an older file


class Uploads:
    """The ledger. An upload is confirmed when the application has answered with success."""

    def __init__(self, application: Application) -> None:
        self._application = application
        self._numbers: dict[str, int] = {}  # of every upload that was begun
        self._clients: list[asyncio.Task[None]] = []
        self.confirmed: set[str] = set()

    def _content(self, name: str) -> bytes:
        number = self._numbers[name] if self._numbers[name] % _REPEATED else _REPEATED
        return random.Random(number).randbytes(_SIZES[number % len(_SIZES)])

    async def _upload(self, http: httpx.AsyncClient) -> None:
        number = len(self._numbers)
        name = _NAMES[number % len(_NAMES)].format(number)
        self._numbers[name] = number
        await self._application.upload(http, name, self._content(name))
        self.confirmed.add(name)

    async def add(self, count: int) -> None:
        async with self._application.client() as http:
            for _ in range(count):
                await self._upload(http)

    @asynccontextmanager
    async def load(self, clients: int = _CLIENTS, pause_s: float = 0.0) -> AsyncIterator[None]:
        """Several clients upload side by side. The block ends by killing the application, which ends them."""

        async def client() -> None:
            async with self._application.client() as http:
                while True:
                    await self._upload(http)
                    await delay(pause_s)

        self._clients = [asyncio.create_task(client()) for _ in range(clients)]
        try:
            yield
        finally:
            self._application.kill()
            await asyncio.gather(*self._clients, return_exceptions=True)

    async def progress(self, count: int) -> None:
        """Waits for that many further uploads of the load. Fails if one is refused."""
        goal = len(self.confirmed) + count

        def reached() -> bool:
            for client in self._clients:
                assert not client.done(), f"{client.exception()!r}\n{self._application.output()}"
            return len(self.confirmed) >= goal

        await until(reached, f"{goal} confirmed uploads", output=self._application.output)

    async def rows(self, database: Cluster) -> dict[str, int]:
        found = await database.sql(self._application.rows, dbname=self._application.name)
        return {name: key for key, name in found}

    async def delete(self, database: Cluster, names: Collection[str]) -> None:
        ids = await self.rows(database)
        async with self._application.client() as http:
            for name in names:
                await self._application.delete(http, ids[name])
                self.confirmed.remove(name)

    async def check(self, database: Cluster, expected: Collection[str]) -> None:
        """Each expected upload has a row, and the application serves the right content for every row.

        An upload that was never confirmed can have a row without a file, because its commit still waited for the agent.
        The file can also be incomplete: the agent may have read it once between its creation and its close.
        """
        ids = await self.rows(database)
        faults = [f"{name}: no row" for name in expected if name not in ids]
        async with self._application.client() as http:
            for name, key in ids.items():
                answer = await self._application.download(http, key)
                content, confirmed = self._content(name), name in expected or name in self.confirmed
                if (answer.status_code, answer.content) == (200, content):
                    continue
                found = f"{name} ({confirmed=}): status {answer.status_code}, {len(answer.content)} bytes"
                if confirmed or (answer.is_success and not content.startswith(answer.content)):
                    faults.append(found)
                else:
                    print(found)
        assert not faults, "\n".join([f"{len(faults)} of {len(ids)} attachments are lost:", *faults])
