"""Writes large request bodies to a file. A thread hashes and writes them, two MiB at a time."""

from __future__ import annotations

from collections.abc import Callable

from threefold.storage.server.engine import Engine
from threefold.storage.server.entries import BLOCK_BYTES
from threefold.storage.server.messages import Request
from threefold.storage.server.payload import Payload
from threefold.storage.server.s3 import bad_request

_STEP_BYTES = 2 * BLOCK_BYTES
_FRAMING_BYTES_MIN = 64 << 10


def wire_bytes_max(size: int) -> int:
    """Return the largest accepted body for an object of ``size`` bytes, including the framing of `aws-chunked`."""
    return size + size // 8 + _FRAMING_BYTES_MIN


async def receive(
    request: Request, payload: Payload, write: Callable[[bytes], None], engine: Engine, *, bytes_max: int, key: str = ""
) -> int:
    """Stream a request's body through ``payload`` into ``write``, and return the size of the decoded object.

    Raises S3Error if the body is too long for ``bytes_max``, or the disk is too full for the object ``key``.
    """
    received = written = 0
    pieces: list[bytes] = []
    held = 0

    def step(pieces: list[bytes]) -> int:
        """Decode, hash and write some pieces of the body in a thread, and return their decoded size."""
        own_bytes = 0
        for piece in pieces:
            own = payload.feed(piece)
            write(own)
            own_bytes += len(own)
        return own_bytes

    async for piece in request.chunks():
        pieces.append(piece)
        held += len(piece)
        received += len(piece)
        if received > wire_bytes_max(bytes_max):
            raise bad_request("the body is too long for the size of the object", "EntityTooLarge")
        if held >= _STEP_BYTES:
            engine.check_room(0, key)
            written += await engine.blobs.run_in_thread(step, pieces)
            pieces, held = [], 0
    return written + await engine.blobs.run_in_thread(step, pieces)
