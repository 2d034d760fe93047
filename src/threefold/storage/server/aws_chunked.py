"""Decodes and verifies the content encoding ``aws-chunked``.

    hex-length[;chunk-signature=HEX] CRLF bytes CRLF ... 0[;chunk-signature=HEX] CRLF
    x-amz-checksum-crc32:BASE64 CRLF  [x-amz-trailer-signature:HEX CRLF]  CRLF

Each signature covers its chunk and the previous signature. The first one covers the signature of the request's head
(Amazon S3 API Reference, "Signature calculations: transferring payload in multiple chunks" and "trailing headers").
"""

from __future__ import annotations

import hashlib
from dataclasses import dataclass
from hmac import compare_digest
from typing import Final

from threefold.kernel.protocols import sigv4
from threefold.storage.server.s3 import S3Error, bad_request

_LINE_MAX: Final = 1024
_EMPTY: Final = hashlib.sha256().hexdigest()


@dataclass(slots=True)
class ChunkSigner:
    """Verifies the chain of signatures of a chunked body. ``last`` is the signature that the next one covers."""

    key: bytes
    date: str
    scope: str
    last: str

    def chunk(self, sha256: str, signature: str) -> None:
        """Verify the signature of a chunk. Raises S3Error if it does not match."""
        self._verify("PAYLOAD", f"{_EMPTY}\n{sha256}", signature)

    def trailer(self, lines: str, signature: str) -> None:
        """Verify the signature of the trailer ``lines`` after the last chunk. Raises S3Error if it does not match."""
        self._verify("TRAILER", hashlib.sha256(lines.encode("latin-1")).hexdigest(), signature)

    def _verify(self, what: str, signed: str, signature: str) -> None:
        """Check the next signature of the chain, of a chunk or the trailer, and remember it. Raises S3Error."""
        text = f"{sigv4.ALGORITHM}-{what}\n{self.date}\n{self.scope}\n{self.last}\n{signed}"
        expected = sigv4.signature(self.key, text)
        if not compare_digest(expected.encode(), signature.encode("latin-1")):
            raise S3Error(403, "SignatureDoesNotMatch", "the signature of a chunk does not match")
        self.last = expected


class Chunks:
    """A decoder that takes an aws-chunked body piece by piece. ``signer`` verifies the chunks, if they are signed."""

    def __init__(self, signer: ChunkSigner | None = None) -> None:
        self._signer = signer
        self._sha256 = hashlib.sha256()
        self._signature = ""
        self._buffer = b""
        self._left = 0  # remaining bytes of the current chunk, including its CRLF
        self._in_trailer = False
        self._trailers: dict[str, str] = {}
        self._done = False

    def feed(self, data: bytes) -> bytes:
        """Decode the next piece of the body, and return the object's bytes in it, without the chunks' framing."""
        self._buffer += data
        out = []
        while self._buffer:
            if self._left > 2:
                piece = self._buffer[: self._left - 2]
                out.append(piece)
                if self._signer is not None:
                    self._sha256.update(piece)
                self._buffer = self._buffer[len(piece) :]
                self._left -= len(piece)
            elif self._left:
                if len(self._buffer) < self._left:
                    break
                if self._buffer[: self._left] != b"\r\n"[-self._left :]:
                    raise bad_request("a chunk is longer than its declared size", "IncompleteBody")
                self._buffer = self._buffer[self._left :]
                self._left = 0
                self._verify_chunk()
            elif not self._line():
                break
        return b"".join(out)

    def trailers(self) -> dict[str, str]:
        """Return the trailer headers that follow the last chunk, once the whole body was fed.

        Raises S3Error if the body is incomplete, or the signature of the trailers is wrong.
        """
        if not self._done and not (self._in_trailer and not self._buffer):
            raise bad_request("the body ends before its last chunk", "IncompleteBody")
        signature = self._trailers.pop("x-amz-trailer-signature", "")
        if self._signer is not None and self._trailers:
            self._signer.trailer("".join(f"{name}:{value}\n" for name, value in self._trailers.items()), signature)
        return self._trailers

    def _line(self) -> bool:
        """Consume the next line in the buffer, a chunk's header or a trailer. Returns False if it is incomplete."""
        line, found, rest = self._buffer.partition(b"\r\n")
        if len(line) > _LINE_MAX:
            raise bad_request("a chunk's header is too long", "InvalidChunkSizeError")
        if not found:
            return False
        self._buffer = rest
        if self._done:
            raise bad_request("bytes after the last chunk", "InvalidChunkSizeError")
        if self._in_trailer:
            name, _, value = line.decode("latin-1").partition(":")
            if line:
                self._trailers[name.strip().lower()] = value.strip()
            self._done = not line
            return True
        self._begin(line)
        return True

    def _begin(self, line: bytes) -> None:
        """Begin a chunk by parsing its header ``line``, with its size and signature. The size 0 ends the chunks."""
        length, _, extension = line.partition(b";")
        try:
            size = int(length, 16)
        except ValueError:
            size = -1
        if size < 0:
            raise bad_request("invalid chunk size", "InvalidChunkSizeError")
        self._signature = extension.decode("latin-1").strip().removeprefix("chunk-signature=")
        self._in_trailer = size == 0
        self._left = size + 2 if size else 0
        if not size:
            self._verify_chunk()

    def _verify_chunk(self) -> None:
        """Verify the signature of the chunk that has just ended, if the body is signed."""
        if self._signer is not None:
            self._signer.chunk(self._sha256.hexdigest(), self._signature)
            self._sha256 = hashlib.sha256()
