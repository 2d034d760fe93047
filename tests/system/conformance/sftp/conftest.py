from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import ExitStack
from dataclasses import replace
from pathlib import Path

import pytest

from tests.support.storage import sftp_servers
from tests.support.storage.sftp_servers import SftpServer
from tests.support.waiting import HANG_S
from threefold.storage.stores.open_store import StoreConfig, open_store
from threefold.storage.stores.store import ObjectStore


@pytest.fixture
def start() -> Iterator[Callable[..., SftpServer]]:
    """Starts a server for one test."""
    with ExitStack() as servers:

        def start(kind=sftp_servers.openssh, **options) -> SftpServer:
            return servers.enter_context(kind(**options))

        yield start


@pytest.fixture
async def connect(start) -> AsyncIterator[Callable[..., ObjectStore]]:
    """Opens a store, which is closed before the servers stop."""
    stores: list[ObjectStore] = []

    def connect(config: StoreConfig, **changes) -> ObjectStore:
        stores.append(open_store(replace(config, **{"log_timeout": HANG_S, **changes})))
        return stores[-1]

    yield connect
    for store in stores:
        await store.close()


@pytest.fixture
def server(start) -> SftpServer:
    return start(filtered=True)


@pytest.fixture
def store(server: SftpServer, connect) -> ObjectStore:
    return connect(server.config)


@pytest.fixture
def folder(server: SftpServer, store: ObjectStore) -> Path:
    return server.folder / "store"
