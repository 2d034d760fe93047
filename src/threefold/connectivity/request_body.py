"""Reads a request's body with a size limit, and hashes it. The body is kept only if the request may be deferred.

The limit applies to the received bytes, whatever Content-Length says. The hash is part of the fingerprint that belongs
to an Idempotency-Key.
"""

from __future__ import annotations

import hashlib
from typing import Final

from starlette.types import Message, Receive

from threefold.connectivity.edge_errors import TooLarge
from threefold.connectivity.headers import RequestHeaders

_MAX_CONNECT_BYTES: Final = 64 * 1024
_MAX_BYTES: Final = 2**20
_MAX_UPLOAD_BYTES: Final = 64 * 2**20
_UPLOAD_TYPES: Final = ("multipart/form-data", "text/csv", "application/octet-stream")


def max_body_bytes(path: str, request_headers: RequestHeaders) -> int:
    """The size limit of a request's body, in bytes."""
    if path.startswith("/connect/"):
        return _MAX_CONNECT_BYTES
    return _MAX_UPLOAD_BYTES if request_headers.get("content-type").lower().startswith(_UPLOAD_TYPES) else _MAX_BYTES


class RequestBody:
    """Wraps ``receive``. Raises TooLarge.

    `too_large` stays set afterwards, because a framework may catch the exception and report an invalid body instead.
    """

    def __init__(self, receive: Receive, max_bytes: int, announced: str, hold: int = 0) -> None:
        """``announced``: the Content-Length. ``hold``: keep bodies shorter than this many bytes, for `held`."""
        self._receive = receive
        self._hold = hold
        self._held: list[bytes] = []
        self._max_bytes = max_bytes
        self._left = max_bytes
        self._hash = hashlib.sha256()
        self._whole = False
        self.too_large = False
        if announced.isascii() and announced.isdecimal() and int(announced[:20]) > max_bytes:
            raise self._refused()

    async def receive(self) -> Message:
        message = await self._receive()
        if message["type"] == "http.request":
            chunk = message.get("body", b"")
            self._left -= len(chunk)
            if self._left < 0:
                raise self._refused()
            self._hash.update(chunk)
            if self._hold:
                self._keep(chunk)
            self._whole = not message.get("more_body", False)
        return message

    async def digest(self) -> bytes:
        """The SHA-256 of the whole body; reads the rest first."""
        while not self._whole:
            if (await self.receive())["type"] == "http.disconnect":
                break
        return self._hash.digest()

    def _keep(self, chunk: bytes) -> None:
        self._held.append(chunk)
        self._hold = max(0, self._hold - len(chunk))
        if not self._hold:
            self._held.clear()

    async def held(self) -> bytes | None:
        """The whole body; None if it was not kept or is too long."""
        await self.digest()
        return b"".join(self._held) if self._hold else None

    def _refused(self) -> TooLarge:
        self.too_large = True
        return TooLarge(f"the request is larger than {self._max_bytes} bytes", hint="send less in one request")
