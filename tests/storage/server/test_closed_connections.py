"""A closed connection leaves nothing for the garbage collector, which the server runs rarely."""

from __future__ import annotations

import asyncio
import gc
import weakref

from tests.support.waiting import until
from threefold.kernel.clock import SystemClock
from threefold.storage.server.http import HttpConnection, HttpResponse, HttpServer


async def test_a_closed_connection_is_freed_without_a_collection() -> None:
    async def answer(_: object) -> HttpResponse:
        return HttpResponse(200)

    server = HttpServer(answer, SystemClock(), lambda *_: False, lambda *_: None, "")
    listener = await asyncio.get_running_loop().create_server(
        lambda: HttpConnection(server, secure=False), "127.0.0.1", 0
    )
    gc.disable()
    try:
        async with listener:
            reader, writer = await asyncio.open_connection(*listener.sockets[0].getsockname())
            writer.write(b"GET / HTTP/1.1\r\n\r\n")
            await reader.readuntil(b"\r\n\r\n")
            (connection,) = map(weakref.ref, server.connections)
            writer.close()
            await until(lambda: not server.connections, "end of the connection")
            assert connection() is None
    finally:
        gc.enable()
