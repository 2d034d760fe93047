"""A site that `threefold init --database` protects in three buckets, and the commands of a person who has lost it."""

from __future__ import annotations

import html
import json
import os
import re
import shlex
import signal
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any
from unittest.mock import patch

from tests.support.postgres.cluster import PASSWORD, SUPERUSER, Cluster
from tests.support.processes import VERB, Process, Storage
from tests.support.waiting import midday_zone, until
from threefold.settings.opened_stores import open_stores
from threefold.settings.sections.sections import load
from threefold.storage.stores.store import list_keys

PASSPHRASE = "correct horse battery staple"
RUNNING = "Threefold is running."


def sheet_commands(page: str) -> list[list[str]]:
    """The words of each command on a recovery sheet."""
    found = re.findall(r'<pre class="command">(.*?)</pre>', page, re.DOTALL)
    return [shlex.split(html.unescape(each).replace("\\\n", "")) for each in found]


def keys_by_position(*stores: Storage) -> dict[str, str]:
    keys = {f"S{number}_KEY": store.name for number, store in enumerate(stores, 1)}
    return keys | {f"S{number}_SECRET": f"the secret of {store.name}" for number, store in enumerate(stores, 1)}


def store_options(*stores: Storage, prefix: str = "t") -> list[str]:
    urls = (f"s3://crm-dr/{prefix}?endpoint=http://127.0.0.1:{store.port}" for store in stores)
    return [word for url in urls for word in ("--store", url)]


async def until_stores_agree(config: Path, *more: str, **environment: str) -> None:
    """Waits until all stores list the same settings and keys, and the same objects under ``more`` prefixes.

    A write is confirmed by two of them, and the third can be later.
    """
    with patch.dict(os.environ, environment):
        async with open_stores(load(config)) as (stores, _, _):

            async def agree() -> bool:
                for prefix in ("keys", "documents", *more):
                    found = [await list_keys(store, prefix) for store in stores.values()]
                    if any(each is None or each != found[0] for each in found):
                        return False
                return True

            await until(agree, "stores with the same objects")


@dataclass
class Machine:
    """Runs commands in the folder ``place``, and stops them at the end."""

    place: Path
    stores: list[Storage] = field(default_factory=list)
    processes: list[Process] = field(default_factory=list)

    def start(self, *arguments: str | Path, environment: Mapping[str, str] | None = None) -> Process:
        variables = {"THREEFOLD_METRICS_LISTEN": "off", "THREEFOLD_SYSTEMS_DIR": str(self.place / "none")}
        variables |= {f"S{n}_{part}": "" for n in "1234" for part in ("KEY", "SECRET")}  # other tests leave theirs set
        log, enter = self.place / f"{len(self.processes)}.log", partial(os.chdir, self.place)
        self.processes.append(
            Process(["-c", VERB, *arguments], log, variables | dict(environment or {}), prepare=enter)
        )
        return self.processes[-1]

    async def run(self, *arguments: str | Path, code: int = 0, **environment: str) -> dict[str, Any]:
        """Returns the result or the error, with all ``output``."""
        process = self.start(*arguments, "--json", environment=environment)
        assert await process.ended() == code, process.output
        lines = [json.loads(line) for line in process.output.splitlines() if line.startswith("{")]
        return next(each for each in reversed(lines) if each.get("type") in {"result", "error"}) | {
            "output": process.output
        }

    async def from_stores(self, folder: str, *stores: Storage, code: int = 0, more: str = "") -> dict[str, Any]:
        options = ["--from-stores", *store_options(*stores), *more.split()]
        keys = keys_by_position(*stores)
        return await self.run("init", folder, *options, code=code, THREEFOLD_PASSPHRASE=PASSPHRASE, **keys)

    async def init(self, primary: Cluster, *options: str | Path) -> Path:
        """Makes the folder ``old`` for the system shop."""
        dsn = f"host=127.0.0.1 port={primary.server.port} user={SUPERUSER} dbname=postgres"
        arguments = ["--database", dsn, "--name", "shop", *store_options(*self.stores), *options]
        secrets = {"PGPASSWORD": PASSWORD, "THREEFOLD_PASSPHRASE": PASSPHRASE} | keys_by_position(*self.stores)
        await self.run("init", "old", *arguments, **secrets)
        return self.place / "old"

    @asynccontextmanager
    async def up(
        self, *arguments: str | Path, until: str = RUNNING, verbose: bool = True, **environment: str
    ) -> AsyncIterator[Process]:
        process = self.start(
            "up",
            *arguments,
            *["--verbose"] * verbose,
            environment={"PGPASSWORD": PASSWORD, "TZ": midday_zone()} | environment,
        )
        try:
            await process.wait_for_output(until)
            yield process
        finally:
            process.signal(signal.SIGTERM)
            await process.ended()
            print(process.output)


@asynccontextmanager
async def machine(place: Path, *, stores: int = 3) -> AsyncIterator[Machine]:
    here = Machine(place, [Storage(f"S{n}", place / f"disk{n}", place / f"S{n}.log") for n in range(1, stores + 1)])
    try:
        for store in here.stores:
            store.start()
        for store in here.stores:
            await store.ready()
        yield here
    finally:
        for each in (*here.processes, *here.stores):
            each.kill()
