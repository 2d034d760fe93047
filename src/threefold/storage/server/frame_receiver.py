"""The server's end of a frame stream (kernel/protocols/frames.py).

All frames of one read share a batch of the journal, and their answers share a write. A frame that cannot simply create
its object is declined, so all other results are determined in one place, s3_api.py. An invalid frame or a failed
journal closes the connection: the client must treat the unanswered frames as unknown.
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import Mapping
from functools import partial
from hashlib import sha256
from hmac import compare_digest
from typing import Final

from threefold.kernel.clock import Clock
from threefold.kernel.errors import ThreefoldError
from threefold.kernel.protocols import frames
from threefold.kernel.report import log_event
from threefold.storage.server import s3
from threefold.storage.server.engine import Engine
from threefold.storage.server.http import IncomingRequest
from threefold.storage.server.signature_check import AccessKeyPair, SignatureError, Verifier

_HEAD_BYTES: Final = frames.HEAD.size
_NONCE_BYTES: Final = 16
# Limits for one connection. Beyond them, frames are declined, and a client that reads no answers is disconnected.
_UNSYNCED_BYTES_MAX: Final = 8 << 20
_UNREAD_BYTES_MAX: Final = 1 << 20


class FrameStreams:
    """Opens streams for authenticated requests."""

    def __init__(
        self, engine: Engine, credentials: Mapping[str, AccessKeyPair], clock: Clock, object_bytes_max: int
    ) -> None:
        """Prepare to accept frame streams, whose objects must fit ``object_bytes_max`` and be stored inline."""
        self._engine = engine
        self._verifier = Verifier(credentials)
        self._clock = clock
        self._body_bytes_max = min(engine.options.inline_bytes_max, object_bytes_max)

    def upgrade(self, request: IncomingRequest, transport: asyncio.Transport) -> FrameReceiver | None:
        """Switch a connection to a frame stream, if ``request`` is an authenticated upgrade for an existing bucket.

        Returns None otherwise. Nothing was done then, and the normal handler rejects the request.
        """
        if (request.method, request.query, request.headers.get("upgrade")) != ("GET", frames.QUERY, frames.PROTOCOL):
            return None
        try:
            self._verifier.verify(request.method, request.path, request.query, request.headers, self._clock.now())
            bucket, key = s3.split_path(request.path)
            self._engine.bucket(bucket)
        except (SignatureError, s3.S3Error):
            return None
        if key:
            return None
        nonce = os.urandom(_NONCE_BYTES).hex()
        transport.write(
            f"HTTP/1.1 101 Switching Protocols\r\nconnection: upgrade\r\nupgrade: {frames.PROTOCOL}\r\n"
            f"{frames.NONCE_HEADER}: {nonce}\r\n\r\n".encode()
        )
        session = frames.session_key(self._verifier.signing_key(request.headers), bucket, nonce)
        return FrameReceiver(self._engine, transport, bucket, session, self._body_bytes_max)


class FrameReceiver:
    """The server's side of one connection on which a client creates small objects in one bucket with frames."""

    def __init__(
        self, engine: Engine, transport: asyncio.Transport, bucket: str, session: bytes, body_bytes_max: int
    ) -> None:
        """Prepare to receive frames on ``transport``. ``session`` is the session key of this stream."""
        self._engine = engine
        self._transport = transport
        self._bucket = bucket
        self._session = session
        self._body_bytes_max = body_bytes_max
        self._number = 0
        self._rest = b""  # the start of a frame that has not arrived completely
        self._unsynced_bytes = 0
        self._ending = False

    def received(self, data: bytes) -> None:
        """Create the objects of all complete frames, and answer when they are durable."""
        if self._ending:
            return
        journal = self._engine.journal
        journal.corked = True
        try:
            answers, size = self._take(self._rest + data)
            if size:
                self._unsynced_bytes += size
                journal.when_durable(journal.newest_batch, partial(self._answer, answers, size))
            elif answers:
                self._answer(answers, 0, None)
        except ValueError as error:
            log_event("a frame stream was closed", level="warning", reason=str(error))
            self._transport.abort()
        finally:
            journal.uncork()

    def end_when_idle(self) -> None:
        """Accept no more frames, and close the connection after the last answer."""
        self._ending = True
        if not self._unsynced_bytes:
            self._transport.close()

    def _take(self, data: bytes) -> tuple[bytes, int]:
        """Append the objects of the complete frames in ``data`` to the journal, and keep the rest for later.

        Returns the answers to these frames, and the size in bytes of the accepted ones. Raises ValueError for an
        invalid frame.
        """
        answers, at, size = [], 0, 0
        while len(data) - at >= _HEAD_BYTES:
            body_bytes, key_bytes, tag = frames.HEAD.unpack_from(data, at)
            if body_bytes > frames.BODY_BYTES_MAX:
                raise ValueError("a frame is too large")
            body_at = at + _HEAD_BYTES + key_bytes
            end = body_at + body_bytes
            if end > len(data):
                break
            if self._create(data[at + _HEAD_BYTES : body_at], data[body_at:end], tag):
                answers.append(tag + frames.CREATED)
                size += end - at
            else:
                answers.append(tag + frames.DECLINED)
            at = end
        self._rest = data[at:]
        return b"".join(answers), size

    def _create(self, key: bytes, body: bytes, tag: bytes) -> bool:
        """Authenticate one frame by its tag, and append its object to the journal. Returns False to decline it.

        Raises ValueError if the tag is wrong.
        """
        digest = sha256(body).digest()
        if not compare_digest(frames.tag(self._session, self._number, key, digest), tag):
            raise ValueError("the tag of a frame does not match")
        self._number += 1
        name = key.decode()
        return (
            0 < len(key) <= s3.KEY_BYTES_MAX
            and name.isprintable()  # stricter and faster than `s3.check_key`
            and len(body) <= self._body_bytes_max
            and self._unsynced_bytes < _UNSYNCED_BYTES_MAX
            and self._engine.append_new(self._bucket, name, body, digest)
        )

    def _answer(self, answers: bytes, size: int, failure: ThreefoldError | None) -> None:
        """Send the answers to frames whose ``size`` bytes have become durable, or abort after a journal ``failure``.

        A client that leaves too many answers unread is disconnected.
        """
        transport = self._transport
        if failure is not None or transport.is_closing():
            transport.abort()
            return
        transport.write(answers)
        self._unsynced_bytes -= size
        if transport.get_write_buffer_size() > _UNREAD_BYTES_MAX:
            transport.abort()
        elif self._ending:
            self.end_when_idle()
