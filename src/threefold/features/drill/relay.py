"""A port on 127.0.0.1 that leads to the copy's socket. It counts the logins, which shows that a check used the copy."""

from __future__ import annotations

import asyncio
import socket
from contextlib import suppress
from typing import Final, Self

from threefold.kernel.errors import Unavailable

HOST: Final = "127.0.0.1"
_AUTHENTICATION_OK: Final = b"R\0\0\0\x08\0\0\0\0"
_LOGIN_BYTES: Final = 4096  # more than the server sends before it
_PIECE_BYTES: Final = 65536


class Relay:
    """The port is reserved from the start, and accepts connections after `open`. ``port``: 0 for any."""

    def __init__(self, target: str, port: int = 0) -> None:
        self.logins = 0
        self._target = target
        self._socket = socket.socket()
        self._server: asyncio.Server | None = None
        self._writers: set[asyncio.StreamWriter] = set()
        self._socket.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        try:
            self._socket.bind((HOST, port))
        except OSError as error:
            self._socket.close()
            raise Unavailable(
                f"cannot open port {port} for the copy: {error.strerror}",
                hint="give the test instance a port that no other server uses, and set it as `port` in [[drill.plan]]",
            ) from None
        self.port: int = self._socket.getsockname()[1]

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *error: object) -> None:
        if self._server is not None:
            self._server.close()
        self._socket.close()
        for writer in self._writers:
            writer.transport.abort()

    async def open(self) -> None:
        self._server = await asyncio.start_server(self._serve, sock=self._socket)

    async def _serve(self, from_client: asyncio.StreamReader, to_client: asyncio.StreamWriter) -> None:
        own = {to_client}
        try:
            with suppress(OSError, asyncio.CancelledError):  # asyncio logs a handler that is cancelled
                from_copy, to_copy = await asyncio.open_unix_connection(self._target)
                own.add(to_copy)
                self._writers |= own
                await asyncio.gather(self._pass(from_client, to_copy), self._pass(from_copy, to_client, watch=True))
        finally:
            self._writers -= own
            for writer in own:
                writer.close()

    async def _pass(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, *, watch: bool = False) -> None:
        seen = b""
        with suppress(OSError):
            while data := await reader.read(_PIECE_BYTES):
                if watch:
                    seen += data
                    self.logins += _AUTHENTICATION_OK in seen
                    watch = _AUTHENTICATION_OK not in seen and len(seen) < _LOGIN_BYTES
                writer.write(data)
                await writer.drain()
        writer.close()
