"""Small requests to S3 over direct connections: the creates that commits wait for, and the polling of an idle system.

s3_bulk.py sends large creates, and obstore the other requests. For a few kB, obstore's thread switches and its
connection pool take longer than the request itself (docs/adr/0005-quorum-log.md). So this module sends the request
itself (http_pool.py).
"""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping
from functools import partial
from hashlib import sha256
from typing import Final
from urllib.parse import quote, urlsplit

from threefold.kernel import frames
from threefold.kernel.clock import Clock
from threefold.kernel.sigv4 import Signer
from threefold.storage.stores.failures import Failure
from threefold.storage.stores.http_pool import ConnectionPool, Outcome

_UNQUOTED: Final = re.compile(r"[A-Za-z0-9/\-._~]*", re.ASCII)  # keys that need no percent-encoding
_EMPTY_DIGEST: Final = sha256().hexdigest()
_CONDITIONAL: Final = {"if-none-match": "*"}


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
        self._clock = clock
        self._bucket, self._path = bucket, f"/{bucket}/"
        self._signer = Signer(urlsplit(endpoint).netloc, region, access_key_id, secret_access_key)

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
        head = self._put_head(key, len(body), sha256(body).hexdigest(), {})
        return _failure(await self.pool.send(head, body, seconds))

    async def read(self, key: str, seconds: float) -> bytes | Failure:
        """Read the whole object."""
        path = self._path_of(key)
        signed = self._signed_lines("GET", path, "", _EMPTY_DIGEST, {})
        return await self.pool.send(f"GET {path} HTTP/1.1\r\n{signed}\r\n".encode(), b"", seconds)

    async def close(self) -> None:
        await self.pool.remove_user(self)

    def upgrade_request(self) -> tuple[bytes, Callable[[str], bytes]]:
        """The request that opens a frame stream, and a function from the server's nonce to the session key."""
        signed = self._signed_lines("GET", self._path, frames.QUERY, _EMPTY_DIGEST, _CONDITIONAL)
        upgrade = f"connection: upgrade\r\nupgrade: {frames.PROTOCOL}\r\n"
        request = f"GET {self._path}?{frames.QUERY} HTTP/1.1\r\n{signed}{upgrade}\r\n"
        return request.encode(), partial(frames.session_key, self._signer.key, self._bucket)

    def signed_head(self, key: str, size: int, digest: str) -> bytes:
        """The head of a create. ``digest``: the SHA-256 of the body."""
        return self._put_head(key, size, digest, _CONDITIONAL)

    def _create_head(self, key: str, body: bytes) -> bytes:
        return self.signed_head(key, len(body), sha256(body).hexdigest())

    def _put_head(self, key: str, size: int, digest: str, condition: Mapping[str, str]) -> bytes:
        path = self._path_of(key)
        signed = self._signed_lines("PUT", path, "", digest, condition)
        return f"PUT {path} HTTP/1.1\r\n{signed}content-length: {size}\r\n\r\n".encode()

    def _path_of(self, key: str) -> str:
        return self._path + (key if _UNQUOTED.fullmatch(key) else quote(key, safe="/-._~"))

    def _signed_lines(self, method: str, path: str, query: str, digest: str, condition: Mapping[str, str]) -> str:
        """The signed headers of a request, and its Authorization header."""
        headers = self._signer.sign(method, path, query, condition, digest, self._clock.now())
        return "".join([f"{name}: {value}\r\n" for name, value in headers.items()])


def _failure(outcome: Outcome) -> Failure | None:
    return outcome if isinstance(outcome, Failure) else None
