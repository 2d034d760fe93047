"""Verifies a request's body: its signed SHA-256 or the signatures of its chunks, and the checksums of the client.

A checksum is in a header or in a trailer after the last chunk, depending on the value of ``x-amz-content-sha256``.
"""

from __future__ import annotations

import hashlib
from collections.abc import Mapping
from hmac import compare_digest
from typing import Final

from threefold.storage.server import checksums
from threefold.storage.server.aws_chunked import Chunks, ChunkSigner
from threefold.storage.server.checksums import PREFIX
from threefold.storage.server.s3 import S3Error, bad_request
from threefold.storage.server.sigv4 import SIGNED_CHUNKS, UNSIGNED, UNSIGNED_TRAILER

_NO_CHECKSUMS: Final = {f"{PREFIX}type", f"{PREFIX}algorithm", f"{PREFIX}mode"}


def named(headers: Mapping[str, str]) -> dict[str, str]:
    """Return the checksums that a request's ``x-amz-checksum-*`` headers state, by kind, such as ``crc32``."""
    return {
        name.removeprefix(PREFIX): value
        for name, value in headers.items()
        if name.startswith(PREFIX) and name not in _NO_CHECKSUMS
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
        self._expected = named(headers)
        trailers = headers.get("x-amz-trailer", "").lower().split(",") if self._chunks else []
        kinds = [*self._expected, *(each.strip().removeprefix(PREFIX) for each in trailers if each.strip())]
        self._running = {kind: checksums.start(kind) for kind in kinds}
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
                self._expected[name.removeprefix(PREFIX)] = value
            if missing := self._running.keys() - self._expected.keys():
                raise bad_request(f"the trailer {PREFIX}{missing.pop()} is missing", "MalformedTrailerError")
        elif self._signed != UNSIGNED and not compare_digest(self._sha256.hexdigest().encode(), self._signed.encode()):
            raise bad_request("the body does not match the signed SHA-256", "XAmzContentSHA256Mismatch")
        digests = {kind: running.digest() for kind, running in self._running.items()}
        for kind, value in self._expected.items():
            if kind not in digests or checksums.encoded(digests[kind]) != value:
                raise bad_request(f"the body's {kind} does not match the one in the request", "BadDigest")
        digests.pop("md5", None)
        self.checksums = digests
        return self._sha256.digest()

    def reply_headers(self) -> tuple[tuple[str, str], ...]:
        """Return the verified checksums as response headers, as S3 returns them."""
        return tuple((f"{PREFIX}{kind}", checksums.encoded(digest)) for kind, digest in self.checksums.items())
