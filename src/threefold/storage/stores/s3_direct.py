"""Small requests to S3 over direct connections: the creates that commits wait for, and the polling of an idle system.

s3_bulk.py sends large creates, and obstore the other requests. For a few kB, obstore's thread switches and its
connection pool take longer than the request itself (docs/adr/0005-quorum-log.md). So this module sends the request
itself (http_pool.py), with Signature Version 4 (AWS General Reference) and a signing key that is derived once a day.
"""

from __future__ import annotations

import hmac
import re
from collections.abc import Callable
from datetime import datetime
from functools import partial
from hashlib import sha256
from typing import Final
from urllib.parse import quote, urlsplit

from threefold.kernel import frames
from threefold.kernel.clock import Clock
from threefold.storage.stores.failures import Failure
from threefold.storage.stores.http_pool import ConnectionPool, Outcome

_UNQUOTED: Final = re.compile(r"[A-Za-z0-9/\-._~]*", re.ASCII)  # keys that need no percent-encoding
_EMPTY_DIGEST: Final = sha256().hexdigest()
# The header If-None-Match: in the list of signed headers, in the canonical request, and as it is sent.
_CONDITIONAL: Final = ("if-none-match;", "if-none-match:*\n", "if-none-match: *\r\n")
_UNCONDITIONAL: Final = ("", "", "")


class DirectS3:
    """Sends requests to one bucket, with path-style URLs. ``seconds`` is always the timeout, including connecting."""

    def __init__(
        self,
        endpoint: str,
        bucket: str,
        *,
        region: str,
        access_key_id: str,
        secret_access_key: str,
        pool: ConnectionPool,
        clock: Clock,
    ) -> None:
        """``endpoint``: only scheme, host and port. ``pool``: the connections to it."""
        self.pool = pool
        pool.add_user(self)
        self._host, self._clock = urlsplit(endpoint).netloc, clock
        self._bucket, self._path = bucket, f"/{bucket}/"
        self._region, self._access_key_id, self._secret = region, access_key_id, secret_access_key
        self._signed_second = 0
        self._date = self._day = self._scope = ""
        self._key = b""

    async def create(self, key: str, body: bytes, seconds: float) -> Failure | None:
        """Create the object, unless it exists. Returns None when it is durable."""
        return _failure(await self.pool.send(self._create_head(key, body), body, seconds, urgent=True))

    def create_nowait(self, key: str, body: bytes, seconds: float, callback: Callable[[Failure | None], None]) -> bool:
        """As `create`, without a task and on an idle connection. Returns False if there is none.

        ``callback`` receives the result later.
        """
        if not self.pool.has_idle():
            return False
        self.pool.send_nowait(self._create_head(key, body), body, seconds, lambda outcome: callback(_failure(outcome)))
        return True

    async def write(self, key: str, body: bytes, seconds: float) -> Failure | None:
        """Create or overwrite the object."""
        head = self._put_head(key, len(body), sha256(body).hexdigest(), _UNCONDITIONAL)
        return _failure(await self.pool.send(head, body, seconds))

    async def read(self, key: str, seconds: float) -> bytes | Failure:
        """Read the whole object."""
        path = self._path_of(key)
        signed = self._signed_lines("GET", path, "", _EMPTY_DIGEST, _UNCONDITIONAL)
        return await self.pool.send(f"GET {path} HTTP/1.1\r\n{signed}\r\n".encode(), b"", seconds)

    async def close(self) -> None:
        await self.pool.remove_user(self)

    def upgrade_request(self) -> tuple[bytes, Callable[[str], bytes]]:
        """The request that opens a frame stream, and a function from the server's nonce to the session key."""
        signed = self._signed_lines("GET", self._path, frames.QUERY, _EMPTY_DIGEST, _CONDITIONAL)
        upgrade = f"connection: upgrade\r\nupgrade: {frames.PROTOCOL}\r\n"
        request = f"GET {self._path}?{frames.QUERY} HTTP/1.1\r\n{signed}{upgrade}\r\n"
        return request.encode(), partial(frames.session_key, self._key, self._bucket)

    def signed_head(self, key: str, size: int, digest: str) -> bytes:
        """The head of a create. ``digest``: the SHA-256 of the body."""
        return self._put_head(key, size, digest, _CONDITIONAL)

    def _create_head(self, key: str, body: bytes) -> bytes:
        return self.signed_head(key, len(body), sha256(body).hexdigest())

    def _put_head(self, key: str, size: int, digest: str, condition: tuple[str, str, str]) -> bytes:
        path = self._path_of(key)
        signed = self._signed_lines("PUT", path, "", digest, condition)
        return f"PUT {path} HTTP/1.1\r\n{signed}content-length: {size}\r\n\r\n".encode()

    def _path_of(self, key: str) -> str:
        return self._path + (key if _UNQUOTED.fullmatch(key) else quote(key, safe="/-._~"))

    def _signed_lines(self, method: str, path: str, query: str, digest: str, condition: tuple[str, str, str]) -> str:
        """The signed headers of a request, and its Authorization header."""
        now = self._clock.now()
        if now.timestamp() // 1 != self._signed_second:
            self._update_date(now)
        listed, canonical, line = condition
        names = f"host;{listed}x-amz-content-sha256;x-amz-date"
        request = (
            f"{method}\n{path}\n{query}\nhost:{self._host}\n{canonical}x-amz-content-sha256:{digest}\n"
            f"x-amz-date:{self._date}\n\n{names}\n{digest}"
        )
        text = f"AWS4-HMAC-SHA256\n{self._date}\n{self._scope}\n{sha256(request.encode()).hexdigest()}"
        signature = hmac.digest(self._key, text.encode(), "sha256").hex()
        credential = f"{self._access_key_id}/{self._scope}"
        return (
            f"host: {self._host}\r\n{line}x-amz-content-sha256: {digest}\r\n"
            f"x-amz-date: {self._date}\r\nauthorization: AWS4-HMAC-SHA256 "
            f"Credential={credential}, SignedHeaders={names}, Signature={signature}\r\n"
        )

    def _update_date(self, now: datetime) -> None:
        self._signed_second = int(now.timestamp())
        self._date = f"{now:%Y%m%dT%H%M%SZ}"
        if self._date[:8] != self._day:
            self._day = self._date[:8]
            self._scope = f"{self._day}/{self._region}/s3/aws4_request"
            key = f"AWS4{self._secret}".encode()
            for part in self._scope.split("/"):
                key = hmac.digest(key, part.encode(), "sha256")
            self._key = key


def _failure(outcome: Outcome) -> Failure | None:
    return outcome if isinstance(outcome, Failure) else None
