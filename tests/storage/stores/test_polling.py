"""Polling returns to obstore for responses that the direct connections do not handle, and creates stay direct."""

import asyncio

import pytest

from threefold.storage.stores.open_store import StoreConfig, open_store
from threefold.storage.stores.store import ABSENT, CreateResult, create_nowait

ERROR = b"<Error><Code>NoSuchKey</Code></Error>"
NOT_FOUND = b"HTTP/1.1 404 Not Found\r\ncontent-length: %d\r\n\r\n%s" % (len(ERROR), ERROR)
WITHOUT_LENGTH = b"HTTP/1.1 404 Not Found\r\nconnection: close\r\n\r\n" + ERROR
REDIRECT = b"HTTP/1.1 302 Found\r\nlocation: /maintenance\r\ncontent-length: 0\r\n\r\n"
CREATED = b"HTTP/1.1 200 OK\r\ncontent-length: 0\r\n\r\n"


@pytest.mark.parametrize("responses", [[WITHOUT_LENGTH] * 4, [NOT_FOUND, REDIRECT, NOT_FOUND, NOT_FOUND]])
async def test_an_unusual_response_to_a_poll(responses):
    unsent = list(responses)

    async def serve(reader, writer):
        try:
            while True:
                head = await reader.readuntil(b"\r\n\r\n")
                writer.write(response := CREATED if head.startswith(b"PUT") else unsent.pop(0))
                if response is WITHOUT_LENGTH:
                    break
        except (ConnectionError, asyncio.IncompleteReadError):
            pass
        finally:
            writer.close()

    server = await asyncio.start_server(serve, "127.0.0.1", 0)
    endpoint = f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}"
    store = open_store(StoreConfig("S1", "s3://bucket/crm", endpoint, "key", "secret"))
    try:
        assert [await store.read("format") for _ in range(3)] == [ABSENT] * 3
        assert unsent == []
        assert await store.create("log/1", b"") is CreateResult.CREATED
        assert create_nowait(store, "log/2", b"", lambda _: None)
    finally:
        await store.close()
        server.close()
