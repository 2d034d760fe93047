"""Reads a request's body with a size limit, and hashes it. The body is kept only if the request may be deferred.

The limit applies to the received bytes, whatever Content-Length says. The hash is part of the fingerprint that belongs
to an Idempotency-Key. A large body that is kept goes to a temporary file.
"""

from __future__ import annotations

import hashlib
from contextlib import suppress
from tempfile import SpooledTemporaryFile
from typing import Final

from starlette.types import Message, Receive

from threefold.kernel.protocols.desk_protocol import HEARTBEAT_PATH
from threefold_crm.edge.edge_errors import TooLarge
from threefold_crm.edge.headers import RequestHeaders
from threefold_crm.emergency_desk.issues import REPORT_PATH

_MAX_CONNECT_BYTES: Final = 64 * 1024
_MAX_BYTES: Final = 2**20
_MAX_UPLOAD_BYTES: Final = 64 * 2**20
_MAX_IMPORT_BYTES: Final = 150 * 2**20 + 64 * 1024  # the file, and the form around it
_UPLOAD_TYPES: Final = ("multipart/form-data", "text/csv", "application/octet-stream")


def max_body_bytes(path: str, request_headers: RequestHeaders) -> int:
    """The size limit of a request's body, in bytes."""
    if path.startswith("/connect/"):
        return _MAX_CONNECT_BYTES
    if path in {REPORT_PATH, HEARTBEAT_PATH}:  # these are read without a session
        return _MAX_BYTES
    if not request_headers.get("content-type").lower().startswith(_UPLOAD_TYPES):
        return _MAX_BYTES
    return _MAX_IMPORT_BYTES if path == "/import" or path.startswith("/api/v1/imports/") else _MAX_UPLOAD_BYTES


class RequestBody:
    """Wraps ``receive``. Raises TooLarge.

    `too_large` stays set afterwards, because a framework may catch the exception and report an invalid body instead.
    """

    def __init__(self, receive: Receive, max_bytes: int, announced: str, hold: int = 0) -> None:
        """Prepare to read a body of at most ``max_bytes``, and refuse it immediately if it is announced as larger.

        ``announced`` is the Content-Length. A body shorter than ``hold`` bytes is kept for `held`.
        """
        self._receive = receive
        self._hold = hold
        self._held: SpooledTemporaryFile[bytes] | None = None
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
        if self._held is None:
            self._held = SpooledTemporaryFile(_MAX_BYTES)  # noqa: SIM115 - see `close`
        self._hold = max(0, self._hold - len(chunk))
        try:
            self._held.write(chunk)
        except OSError:  # the disk is full: the request can still be saved in the database
            self._hold = 0
        if not self._hold:
            self.close()

    def close(self) -> None:
        """Release the kept body."""
        if self._held is not None:
            with suppress(OSError):
                self._held.close()
            self._held = None

    async def held(self) -> bytes | None:
        """The whole body; None if it was not kept or is too long."""
        await self.digest()
        if self._held is None or not self._whole:
            return None
        self._held.seek(0)
        return self._held.read()

    def refusal(self) -> TooLarge:
        """The error for a body above the limit."""
        if self._max_bytes == _MAX_IMPORT_BYTES:
            return TooLarge(
                f"the file is larger than {self._max_bytes // 2**20} MiB", hint="split it into several files"
            )
        return TooLarge(f"the request is larger than {self._max_bytes} bytes", hint="send less in one request")

    def _refused(self) -> TooLarge:
        self.too_large = True
        return self.refusal()
