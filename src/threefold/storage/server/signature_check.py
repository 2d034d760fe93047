"""Verifies AWS Signature Version 4 (AWS General Reference), in the Authorization header and in a body's chunks. Pure.

S3 differs from the other AWS services: the path is encoded once and never normalised, because ``a/../b`` is a valid
key. A query parameter without a value gets ``=``.

The signature must cover ``host`` and every ``x-amz-*`` header of the request. The date may differ from the server's by
15 minutes. Dates are compared as text: their format is fixed, so the order is the same.

A body with the content encoding ``aws-chunked`` is decoded while it is verified:

    hex-length[;chunk-signature=HEX] CRLF bytes CRLF ... 0[;chunk-signature=HEX] CRLF
    x-amz-checksum-crc32:BASE64 CRLF  [x-amz-trailer-signature:HEX CRLF]  CRLF

Each signature covers its chunk and the previous signature. The first one covers the signature of the request's head
(Amazon S3 API Reference, "Signature calculations: transferring payload in multiple chunks" and "trailing headers").
"""

from __future__ import annotations

import hashlib
import re
from collections.abc import Mapping
from dataclasses import dataclass
from datetime import datetime, timedelta
from hmac import compare_digest
from typing import Final
from urllib.parse import quote, unquote_to_bytes

from threefold.kernel.protocols import sigv4
from threefold.kernel.protocols.sigv4 import ALGORITHM, DATE_FORMAT
from threefold.storage.server.s3 import S3Error, bad_request

_LINE_MAX: Final = 1024
_EMPTY: Final = hashlib.sha256().hexdigest()


UNSIGNED = "UNSIGNED-PAYLOAD"
UNSIGNED_TRAILER = "STREAMING-UNSIGNED-PAYLOAD-TRAILER"
SIGNED_CHUNKS = frozenset({"STREAMING-AWS4-HMAC-SHA256-PAYLOAD", "STREAMING-AWS4-HMAC-SHA256-PAYLOAD-TRAILER"})
SKEW = timedelta(minutes=15)
_DATE = re.compile(r"\d{8}T\d{6}Z", re.ASCII)
_PLAIN_PATH = re.compile(r"(?:[A-Za-z0-9\-._~/]|%[0-9A-F]{2})*", re.ASCII)
_SIGNATURE = ", Signature="
_KEYS_CACHED = 64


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


class SignatureError(Exception):
    """An invalid signature: S3's error code, the message, and additional elements of the response."""

    def __init__(self, code: str, message: str, details: tuple[tuple[str, str], ...] = ()) -> None:
        super().__init__(message)
        self.code = code
        self.message = message
        self.details = details


@dataclass(frozen=True, slots=True)
class AccessKeyPair:
    """One access key; ``repr`` never shows the secret."""

    access_key_id: str
    secret_access_key: str

    def __repr__(self) -> str:
        """Show only the access key's id, so that the secret stays out of logs and tracebacks."""
        return f"Credentials({self.access_key_id})"


def canonical_path(raw: str) -> str:
    """Return a request's path percent-encoded as its signature covers it. A path in that form is unchanged."""
    if _PLAIN_PATH.fullmatch(raw):
        return raw
    return quote(unquote_to_bytes(raw.encode("latin-1")), safe="/-._~")


def canonical_query(raw: str) -> str:
    """Return a request's query string as its signature covers it: sorted, and percent-encoded in one way."""
    if not raw:
        return ""
    pairs = []
    for part in raw.split("&"):
        name, _, value = part.partition("=")
        pairs.append((_canonical_part(name), _canonical_part(value)))
    return "&".join(f"{name}={value}" for name, value in sorted(pairs))


def _canonical_part(raw: str) -> str:
    """Decode the name or value of a query parameter, and percent-encode it again as signatures require."""
    return quote(unquote_to_bytes(raw.encode("latin-1")), safe="-._~")


@dataclass(frozen=True, slots=True)
class _Authorization:
    """The parsed Authorization header without the signature. It is cached, because a client repeats it for a day.

    Parsing it takes a fifth of the time of a small put.
    """

    credential: str
    scope: str  # the credential scope, without the access key id
    day: str
    names: tuple[str, ...]  # of the signed headers
    host: bool  # the Host header is among them


class Verifier:
    """Verifies the signatures of requests with the configured access keys."""

    def __init__(self, credentials: Mapping[str, AccessKeyPair]) -> None:
        """Accept signatures of the access keys in ``credentials``, which has each key under its id and can change."""
        self._credentials = credentials
        self._keys: dict[tuple[str, str], bytes] = {}
        self._terms: dict[str, _Authorization] = {}  # by the Authorization header up to the signature
        self._window: tuple[datetime, str, str] | None = None

    def verify(self, method: str, path: str, query: str, headers: Mapping[str, str], now: datetime) -> str:
        """Verify a request and return its signed ``x-amz-content-sha256``. Raises SignatureError."""
        authorization = headers.get("authorization")
        if authorization is None:
            raise SignatureError("AccessDenied", "the request is not signed")
        unsigned_part, _, last = authorization.rpartition(_SIGNATURE)
        terms, signature = self._terms.get(unsigned_part), last
        if terms is None:
            terms, signature = _parse(authorization)
        payload = headers.get("x-amz-content-sha256")
        date = headers.get("x-amz-date", "")
        if payload is None or not _DATE.fullmatch(date):
            raise SignatureError("AccessDenied", "x-amz-content-sha256 and x-amz-date are required")
        earliest, latest = self._dates(now)
        if not earliest <= date <= latest:
            times = (("RequestTime", date), ("ServerTime", f"{now:%Y-%m-%dT%H:%M:%SZ}"))
            raise SignatureError(
                "RequestTimeTooSkewed", "the request's time differs from the server's by more than 15 minutes", times
            )
        names = terms.names
        if not terms.host or [name for name in headers if name not in names and name.startswith("x-amz-")]:
            raise SignatureError("AccessDenied", "host and all x-amz- headers must be signed")
        if date[:8] != terms.day:
            raise SignatureError(
                "AuthorizationHeaderMalformed", "the credential's scope must be for S3 and the date of the request"
            )
        key = self._key(terms)
        path, query = canonical_path(path), canonical_query(query)
        text = sigv4.string_to_sign(method, path, query, headers, terms.names, payload=payload, scope=terms.scope)
        if not compare_digest(sigv4.signature(key, text).encode(), signature.encode()):
            raise SignatureError("SignatureDoesNotMatch", "the signature does not match: check the secret access key")
        # Cache only authenticated requests, so that others cannot fill the memory, and only if the signature comes
        # last.
        if unsigned_part not in self._terms and signature == last:
            if len(self._terms) >= _KEYS_CACHED:
                self._terms.clear()
            self._terms[unsigned_part] = terms
        return payload

    def chunk_signer(self, headers: Mapping[str, str]) -> ChunkSigner:
        """Return the verifier for the signed chunks in the body of a request that `verify` has accepted."""
        terms, signature = _parse(headers["authorization"])
        return ChunkSigner(self._key(terms), headers["x-amz-date"], terms.scope, signature)

    def signing_key(self, headers: Mapping[str, str]) -> bytes:
        """Return the signing key of a request that `verify` has accepted. A frame stream derives its key from it."""
        return self._key(_parse(headers["authorization"])[0])

    def _dates(self, now: datetime) -> tuple[str, str]:
        """Return the earliest and the latest ``x-amz-date`` that the server accepts at ``now``, as text."""
        second = now.replace(microsecond=0)
        if self._window is None or self._window[0] != second:
            self._window = (second, (second - SKEW).strftime(DATE_FORMAT), (second + SKEW).strftime(DATE_FORMAT))
        return self._window[1], self._window[2]

    def _key(self, terms: _Authorization) -> bytes:
        """Return the cached signing key for a request's access key and scope.

        Raises SignatureError for an unknown id.
        """
        access_key_id, _, scope = terms.credential.partition("/")
        owner = self._credentials.get(access_key_id)
        if owner is None:
            raise SignatureError("InvalidAccessKeyId", "unknown access key id")
        secret = owner.secret_access_key
        key = self._keys.get((secret, scope))
        if key is None:
            if len(self._keys) >= _KEYS_CACHED:
                self._keys.clear()
            key = self._keys[secret, scope] = sigv4.signing_key(secret, *scope.split("/")[:3])
        return key


def _parse(authorization: str) -> tuple[_Authorization, str]:
    """Split the Authorization header into its terms and the signature."""
    algorithm, _, rest = authorization.partition(" ")
    fields = dict(part.strip().partition("=")[::2] for part in rest.split(","))
    if algorithm != ALGORITHM or not {"Credential", "SignedHeaders", "Signature"} <= fields.keys():
        raise SignatureError("AccessDenied", f"only {ALGORITHM} in the authorization header is supported")
    credential, names = fields["Credential"], tuple(fields["SignedHeaders"].split(";"))
    _, *scope = credential.split("/")
    day = scope[0] if len(scope) == 4 and scope[2:] == ["s3", "aws4_request"] else ""  # "" matches no date
    return _Authorization(credential, "/".join(scope), day, names, "host" in names), fields["Signature"]
