"""Small requests to S3 over direct connections: the creates that commits wait for, and the polling of an idle system.

s3_bulk.py sends large creates, and obstore the other requests. For a few kB, obstore's thread switches and its
connection pool take longer than the request itself (DECISIONS.md#speed-of-a-commit). So this module sends the request
itself (http_pool.py).
"""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping
from functools import partial
from hashlib import sha256
from typing import Final
from urllib.parse import quote, urlsplit

from threefold.kernel.clock import Clock
from threefold.kernel.protocols import frames
from threefold.kernel.protocols.sigv4 import Signer
from threefold.storage.stores.failures import RequestFailure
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
        """Join the users of ``pool``, the connections to ``endpoint``, which has only scheme, host and port."""
        self.pool = pool
        pool.add_user(self)
        self._clock = clock
        self._bucket = bucket
        self._path = f"/{bucket}/"
        self._signer = Signer(urlsplit(endpoint).netloc, region, access_key_id, secret_access_key)

    async def create(self, key: str, body: bytes, seconds: float) -> RequestFailure | None:
        """Create the object, unless it exists. Returns None when it is durable."""
        return _failure(await self.pool.send(self._create_head(key, body), body, seconds, urgent=True))

    def create_nowait(
        self, key: str, body: bytes, seconds: float, callback: Callable[[RequestFailure | None], None]
    ) -> bool:
        """Start a create on an idle connection, without a task. Returns False if no connection is idle.

        ``callback`` receives the result later: None when the object is durable, or else the failure.
        """
        if not self.pool.has_idle():
            return False
        self.pool.send_nowait(self._create_head(key, body), body, seconds, lambda outcome: callback(_failure(outcome)))
        return True

    async def write(self, key: str, body: bytes, seconds: float) -> RequestFailure | None:
        """Create or overwrite the object."""
        head = self._put_head(key, len(body), sha256(body).hexdigest(), {})
        return _failure(await self.pool.send(head, body, seconds))

    async def read(self, key: str, seconds: float) -> bytes | RequestFailure:
        """Read the whole object."""
        path = self._path_of(key)
        signed = self._signed_lines("GET", path, "", _EMPTY_DIGEST, {})
        return await self.pool.send(f"GET {path} HTTP/1.1\r\n{signed}\r\n".encode(), b"", seconds)

    async def close(self) -> None:
        """Stop using the pool, which closes its connections if no other store shares them."""
        await self.pool.remove_user(self)

    def upgrade_request(self) -> tuple[bytes, Callable[[str], bytes]]:
        """Return the signed HTTP request that opens a frame stream, and a function that derives the session key.

        That function takes the nonce from the server's response.
        """
        signed = self._signed_lines("GET", self._path, frames.QUERY, _EMPTY_DIGEST, _CONDITIONAL)
        upgrade = f"connection: upgrade\r\nupgrade: {frames.PROTOCOL}\r\n"
        request = f"GET {self._path}?{frames.QUERY} HTTP/1.1\r\n{signed}{upgrade}\r\n"
        return request.encode(), partial(frames.session_key, self._signer.key, self._bucket)

    def signed_head(self, key: str, size: int, digest: str) -> bytes:
        """Return the request line and the signed headers of a PUT that succeeds only if the key does not exist.

        ``digest`` is the SHA-256 of the body, in hexadecimal.
        """
        return self._put_head(key, size, digest, _CONDITIONAL)

    def _create_head(self, key: str, body: bytes) -> bytes:
        """Hash ``body``, and return the request line and the signed headers of its conditional create."""
        return self.signed_head(key, len(body), sha256(body).hexdigest())

    def _put_head(self, key: str, size: int, digest: str, condition: Mapping[str, str]) -> bytes:
        """Return the request line and the signed headers of a PUT, with the extra headers in ``condition``."""
        path = self._path_of(key)
        signed = self._signed_lines("PUT", path, "", digest, condition)
        return f"PUT {path} HTTP/1.1\r\n{signed}content-length: {size}\r\n\r\n".encode()

    def _path_of(self, key: str) -> str:
        """Return the percent-encoded URL path of an object, which begins with the bucket."""
        if _UNQUOTED.fullmatch(key):
            return self._path + key
        return self._path + quote(key, safe="/-._~")

    def _signed_lines(self, method: str, path: str, query: str, digest: str, condition: Mapping[str, str]) -> str:
        """Sign a request, and return its signed headers and its Authorization header as lines of HTTP."""
        headers = self._signer.sign(method, path, query, condition, digest, self._clock.now())
        return "".join([f"{name}: {value}\r\n" for name, value in headers.items()])


def _failure(outcome: Outcome) -> RequestFailure | None:
    """Return the failure of a request whose response body is not needed, or None if it succeeded."""
    return outcome if isinstance(outcome, RequestFailure) else None
