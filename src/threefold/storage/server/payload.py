"""Receives a request's body, and verifies its signed SHA-256 or the signatures of its chunks, and its checksums.

S3 clients add checksums to an upload (Amazon S3 User Guide, "Checking object integrity"). All of them are computed
incrementally. CRC-64/NVME is the default of current AWS clients. Its library is imported when the first upload uses it.
A checksum is in a header or in a trailer after the last chunk, depending on the value of ``x-amz-content-sha256``.

A large body goes to a file. A thread hashes and writes it, two MiB at a time.
"""

from __future__ import annotations

import hashlib
import zlib
from base64 import b64encode
from collections.abc import Callable, Iterable, Mapping
from hmac import compare_digest
from typing import Final, Protocol

import google_crc32c

from threefold.storage.server.engine import Engine
from threefold.storage.server.http import IncomingRequest
from threefold.storage.server.object_metadata import BLOCK_BYTES
from threefold.storage.server.s3 import S3Error, bad_request
from threefold.storage.server.signature_check import SIGNED_CHUNKS, UNSIGNED, UNSIGNED_TRAILER, Chunks, ChunkSigner

CHECKSUM_PREFIX: Final = "x-amz-checksum-"
KINDS: Final = ("crc32", "crc32c", "crc64nvme", "sha1", "sha256")

_NO_CHECKSUMS: Final = {f"{CHECKSUM_PREFIX}type", f"{CHECKSUM_PREFIX}algorithm", f"{CHECKSUM_PREFIX}mode"}

_STEP_BYTES = 2 * BLOCK_BYTES
_FRAMING_BYTES_MIN = 64 << 10


class Checksum(Protocol):
    """The interface of hashlib's objects."""

    def update(self, piece: bytes, /) -> None:
        """Add the next piece of the data to the checksum."""

    def digest(self) -> bytes:
        """Return the checksum of all pieces so far."""


class _Crc:
    """A CRC of ``size`` bytes with hashlib's interface.

    ``step`` computes its new value from a piece and the old one.
    """

    def __init__(self, step: Callable[[bytes, int], int], size: int) -> None:
        self._step, self._size, self._value = step, size, 0

    def update(self, piece: bytes, /) -> None:
        """Add the next piece of the data to the CRC."""
        self._value = self._step(piece, self._value)

    def digest(self) -> bytes:
        """Return the CRC of all pieces so far, as big-endian bytes."""
        return self._value.to_bytes(self._size, "big")


def start_checksum(kind: str) -> Checksum:
    """Return a new running checksum of one of the `KINDS`. Raises S3Error for any other kind."""
    if kind == "crc32":
        return _Crc(zlib.crc32, 4)
    if kind == "crc32c":
        return _Crc(lambda piece, value: google_crc32c.extend(value, piece), 4)
    if kind == "crc64nvme":
        import anycrc  # noqa: PLC0415 - most servers do not use it

        return _Crc(anycrc.Model("CRC64-NVME").calc, 8)
    if kind in {"sha1", "sha256"}:
        return hashlib.new(kind, usedforsecurity=False)
    raise S3Error(501, "NotImplemented", f"unknown checksum {kind}: use one of {', '.join(KINDS)}")


def encoded_checksum(digest: bytes) -> str:
    """Encode a digest in Base64, as S3's checksum headers have it."""
    return b64encode(digest).decode()


def composite_checksum(kind: str, parts: Iterable[bytes]) -> str:
    """Compute S3's checksum of a multipart upload: the checksum of its parts' checksums, and the number of parts."""
    whole, count = start_checksum(kind), 0
    for digest in parts:
        whole.update(digest)
        count += 1
    return f"{encoded_checksum(whole.digest())}-{count}"


def checksum_named(headers: Mapping[str, str]) -> dict[str, str]:
    """Return the checksums that a request's ``x-amz-checksum-*`` headers state, by kind, such as ``crc32``."""
    return {
        name.removeprefix(CHECKSUM_PREFIX): value
        for name, value in headers.items()
        if name.startswith(CHECKSUM_PREFIX) and name not in _NO_CHECKSUMS
    }


class Payload:
    """Decodes a request's body piece by piece, and verifies it at the end.

    ``signed`` is the request's ``x-amz-content-sha256``. ``signer`` verifies the chunks of a body that is signed in
    chunks. After `finish`, ``checksums`` has the body's checksums by kind.
    """

    def __init__(
        self, signed: str, headers: Mapping[str, str], *, secure: bool, signer: ChunkSigner | None = None
    ) -> None:
        """Choose from the headers how the body is decoded and which checksums are computed.

        Raises S3Error for an unsupported kind of signature, and for an unsigned body without TLS (``secure``).
        """
        chunked = signed.startswith("STREAMING-")
        if chunked and signed != UNSIGNED_TRAILER and (signed not in SIGNED_CHUNKS or signer is None):
            raise S3Error(501, "NotImplemented", f"{signed} is not supported: sign with AWS4-HMAC-SHA256")
        if signed in {UNSIGNED, UNSIGNED_TRAILER} and not secure:
            raise bad_request("without TLS, the payload must be signed", "InvalidRequest")
        self._signed = signed
        self._sha256 = hashlib.sha256()
        self._chunks = Chunks(signer if signed in SIGNED_CHUNKS else None) if chunked else None
        self._expected = checksum_named(headers)
        trailers = headers.get("x-amz-trailer", "").lower().split(",") if self._chunks else []
        kinds = [*self._expected, *(each.strip().removeprefix(CHECKSUM_PREFIX) for each in trailers if each.strip())]
        self._running = {kind: start_checksum(kind) for kind in kinds}
        if (md5 := headers.get("content-md5")) is not None:
            self._expected["md5"] = md5
            self._running["md5"] = hashlib.md5(usedforsecurity=False)
        self.checksums: dict[str, bytes] = {}

    def feed(self, data: bytes) -> bytes:
        """Decode the next piece of the request's body, add it to the checksums, and return the object's bytes in it."""
        if self._chunks is not None:
            data = self._chunks.feed(data)
        self._sha256.update(data)
        for running in self._running.values():
            running.update(data)
        return data

    def finish(self) -> bytes:
        """Verify the complete body, and return the object's SHA-256.

        Raises S3Error if the body does not match its signature or its checksums.
        """
        if self._chunks is not None:
            for name, value in self._chunks.trailers().items():
                self._expected[name.removeprefix(CHECKSUM_PREFIX)] = value
            if missing := self._running.keys() - self._expected.keys():
                raise bad_request(f"the trailer {CHECKSUM_PREFIX}{missing.pop()} is missing", "MalformedTrailerError")
        elif self._signed != UNSIGNED and not compare_digest(self._sha256.hexdigest().encode(), self._signed.encode()):
            raise bad_request("the body does not match the signed SHA-256", "XAmzContentSHA256Mismatch")
        digests = {kind: running.digest() for kind, running in self._running.items()}
        for kind, value in self._expected.items():
            if kind not in digests or encoded_checksum(digests[kind]) != value:
                raise bad_request(f"the body's {kind} does not match the one in the request", "BadDigest")
        digests.pop("md5", None)
        self.checksums = digests
        return self._sha256.digest()

    def reply_headers(self) -> tuple[tuple[str, str], ...]:
        """Return the verified checksums as response headers, as S3 returns them."""
        return tuple((f"{CHECKSUM_PREFIX}{kind}", encoded_checksum(digest)) for kind, digest in self.checksums.items())


def wire_bytes_max(size: int) -> int:
    """Return the largest accepted body for an object of ``size`` bytes, including the framing of `aws-chunked`."""
    return size + size // 8 + _FRAMING_BYTES_MIN


async def receive_into_file(
    request: IncomingRequest,
    payload: Payload,
    write: Callable[[bytes], None],
    engine: Engine,
    *,
    bytes_max: int,
    key: str = "",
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
