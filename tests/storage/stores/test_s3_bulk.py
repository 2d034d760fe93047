"""Large creates over our own connections: only the complete response to a request decides its result."""

from __future__ import annotations

import asyncio
import socket
import threading
import tracemalloc
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, closing, suppress
from hashlib import sha256
from unittest.mock import Mock

import pytest

from tests.support.waiting import HANG_S, until
from threefold.storage.stores import s3_bulk
from threefold.storage.stores.s3_bulk import S3BulkCreates

_BODY = bytes(16 * 2**20)  # more than the buffers of a socket hold
_CREATED = b"HTTP/1.1 200 OK\r\ncontent-length: 0\r\n\r\n"
_EXISTS = b"HTTP/1.1 412 Precondition Failed\r\ncontent-length: 0\r\n\r\n"


class _Server:
    """The key selects its behaviour: ``early`` answers before the body, ``silent`` never, ``last`` then closes."""

    def __init__(self, response: bytes = _CREATED) -> None:
        self.response = response
        self.connections = 0
        self.digests_match: list[bool] = []
        self.received = asyncio.Event()
        self.closed = asyncio.Event()

    async def serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.connections += 1
        with closing(writer), suppress(ConnectionError, asyncio.IncompleteReadError):
            key = ""
            while key not in {"early", "last"}:
                key, size, digest = (await reader.readuntil()).decode().split()
                if key != "early":
                    self.digests_match.append(sha256(await reader.readexactly(int(size))).hexdigest() == digest)
                self.received.set()
                writer.write(b"" if key == "silent" else self.response)
        self.closed.set()

    @asynccontextmanager
    async def client(self) -> AsyncIterator[S3BulkCreates]:
        with closing(await asyncio.start_server(self.serve, "127.0.0.1", 0)) as server:
            endpoint = f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}"
            creates = S3BulkCreates(endpoint, None, lambda key, size, digest: f"{key} {size} {digest}\n".encode())
            with closing(creates):
                async with asyncio.timeout(HANG_S):
                    yield creates


async def test_each_body_is_hashed_once_and_released(monkeypatch: pytest.MonkeyPatch) -> None:
    hashed, server = Mock(wraps=sha256), _Server()
    monkeypatch.setattr(s3_bulk, "sha256", hashed)
    async with server.client() as creates:
        results = await asyncio.gather(*(creates.create("key", body, 5) for body in (_BODY, _BODY, b"other", _BODY)))
    assert (results, server.digests_match, hashed.call_count) == ([None] * 4, [True] * 4, 2)
    assert id(_BODY) not in s3_bulk._digests


async def test_a_connection_is_reused_until_the_server_closes_it() -> None:
    server = _Server()
    async with server.client() as creates:
        assert await creates.create("key", b"body", 5) is None
        assert await creates.create("last", b"body", 5) is None
        await server.closed.wait()
        assert await creates.create("key", b"body", 5) is None
    assert server.connections == 2


async def test_cancelling_closes_the_connection() -> None:
    server = _Server()
    async with server.client() as creates:
        request = asyncio.create_task(creates.create("silent", b"body", 5))
        await server.received.wait()
        request.cancel()
        await server.closed.wait()
        assert await creates.create("key", b"body", 5) is None


@pytest.mark.parametrize(
    ("key", "response", "exists"),
    [
        ("key", _EXISTS, True),
        ("early", _EXISTS, True),
        ("key", b"HTTP/1.1 102 Processing\r\n\r\n" + _EXISTS, True),
        ("early", _CREATED, False),
        ("key", _CREATED + _EXISTS, False),
        ("last", b"", False),
        ("last", b"no HTTP\r\n", False),
        ("last", _CREATED[:-2], False),
        ("last", _CREATED.replace(b": 0", b": 9"), False),
        ("last", _EXISTS.replace(b": 0", b": 9"), False),
    ],
)
async def test_only_a_complete_response_is_definite(key: str, response: bytes, exists: bool) -> None:
    async with _Server(response).client() as creates:
        failure = await creates.create(key, _BODY, 5)
    assert failure is not None
    assert failure.exists is exists


async def test_a_body_is_released_when_it_is_cancelled_while_connecting(monkeypatch: pytest.MonkeyPatch) -> None:
    connecting, timed_out = threading.Event(), threading.Event()

    def connect(*_: object) -> None:
        connecting.set()
        timed_out.wait(HANG_S)
        raise TimeoutError

    monkeypatch.setattr(socket, "create_connection", connect)
    tracemalloc.start()
    try:
        async with _Server().client() as creates:
            request = asyncio.create_task(creates.create("key", bytes(len(_BODY)), 5))
            await asyncio.to_thread(connecting.wait, 20)
            request.cancel()
            del request
            await until(lambda: tracemalloc.get_traced_memory()[0] < len(_BODY), "release of the body")
    finally:
        tracemalloc.stop()
        timed_out.set()
