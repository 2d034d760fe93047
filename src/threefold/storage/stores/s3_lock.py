"""Retention locks on S3 and compatible stores: PUT with a lock, PutObjectRetention, GetObjectRetention.

obstore does not support these requests: its default headers are fixed when a store is opened, but the end of a lock
changes. So this module signs and sends them itself: HTTP/1.1, a new connection for each request, Signature Version 4
(AWS General Reference). No commit waits for them. S3 requires a digest of the body ("Using S3 Object Lock");
Content-MD5 is the one that all servers support.

Invariant 7 applies as in remote.py: a result is definite only after the complete response was read, and no request is
sent twice. No request here asks to bypass a lock.
"""

from __future__ import annotations

import asyncio
import hashlib
import hmac
import re
import ssl
from base64 import b64encode
from dataclasses import dataclass, field
from datetime import UTC, datetime
from typing import Any, Final
from urllib.parse import quote, urlsplit

import httptools

from threefold.kernel.clock import Clock
from threefold.storage.stores.failures import SILENT, Failure, not_connected, of_status

_UNTIL: Final = re.compile(r"<RetainUntilDate>([^<]{10,40})</RetainUntilDate>")
_MAX_BODY_BYTES: Final = 65536
_NO_LOCK_CODES: Final = {"NoSuchObjectLockConfiguration", "ObjectLockConfigurationNotFoundError"}


@dataclass(slots=True)
class Response:
    """A complete response."""

    status: int
    headers: dict[str, str] = field(default_factory=dict)
    body: str = ""


class S3Locks:
    """Locks objects in one bucket, with path-style URLs. ``mode``: of new locks, COMPLIANCE or GOVERNANCE."""

    def __init__(
        self,
        endpoint: str,
        bucket: str,
        *,
        region: str,
        access_key_id: str,
        secret_access_key: str,
        tls: ssl.SSLContext | None,
        clock: Clock,
        mode: str,
    ) -> None:
        url = urlsplit(endpoint)
        self._host, self._tls, self._clock, self._mode = url.netloc, tls, clock, mode
        self._address = (url.hostname or "", url.port or (443 if tls else 80))
        self._path = f"/{bucket}/"
        self._region, self._access_key_id, self._secret = region, access_key_id, secret_access_key

    @property
    def clock(self) -> Clock:
        return self._clock

    async def create(self, key: str, body: bytes, until: datetime, seconds: float) -> Failure | None:
        """Create the object if it does not exist, with a lock that starts at creation."""
        headers = {
            "if-none-match": "*",
            "x-amz-object-lock-mode": self._mode,
            "x-amz-object-lock-retain-until-date": _date(until),
        }
        return _failure(await self._send("PUT", key, "", headers, body, seconds))

    async def version(self, key: str, seconds: float) -> str | Failure:
        """The id of the object's newest version; "" if the bucket is not versioned."""
        response = await self._send("GET", key, "", {"range": "bytes=0-0"}, b"", seconds)
        found = _failure(response)
        if isinstance(response, Failure) or (found is not None and not found.past_the_end):
            return found or Failure("sent an empty response")
        return response.headers.get("x-amz-version-id", "").replace("null", "")

    async def delete_version(self, key: str, version: str, seconds: float) -> Failure | None:
        """Delete an object version permanently. Without ``version``, this is a normal delete."""
        query = f"versionId={quote(version, safe='-._~')}" if version else ""
        return _failure(await self._send("DELETE", key, query, {}, b"", seconds))

    async def lock(self, key: str, until: datetime, seconds: float) -> Failure | None:
        document = (
            f'<Retention xmlns="http://s3.amazonaws.com/doc/2006-03-01/"><Mode>{self._mode}</Mode>'
            f"<RetainUntilDate>{_date(until)}</RetainUntilDate></Retention>"
        )
        return _failure(await self._send("PUT", key, "retention=", {}, document.encode(), seconds))

    async def locked_until(self, key: str, seconds: float) -> datetime | Failure | None:
        """The time when the lock ends. None: the object has no lock, or does not exist."""
        response = await self._send("GET", key, "retention=", {}, b"", seconds)
        failure = _failure(response)
        if isinstance(response, Failure) or failure is not None:
            none = failure is not None and (failure.absent or failure.code in _NO_LOCK_CODES)
            return None if none else failure
        found = _UNTIL.search(response.body)
        if found is None:
            return Failure("returned no valid end date for the lock")
        try:
            until = datetime.fromisoformat(found[1])
        except ValueError:
            return Failure("returned no valid end date for the lock")
        return until if until.tzinfo is not None else until.replace(tzinfo=UTC)

    async def _send(
        self, method: str, key: str, query: str, headers: dict[str, str], body: bytes, seconds: float
    ) -> Response | Failure:
        path = self._path + quote(key, safe="/-._~")
        head = self._signed(method, path, query, headers, body)
        transport: asyncio.Transport | None = None
        try:
            async with asyncio.timeout(seconds):
                loop = asyncio.get_running_loop()
                transport, answer = await loop.create_connection(_ResponseReader, *self._address, ssl=self._tls)
                transport.writelines((head, body))
                return await answer.response
        except TimeoutError:
            return Failure(SILENT)
        except OSError as error:
            return not_connected(error)
        finally:
            if transport is not None:
                transport.abort()

    def _signed(self, method: str, path: str, query: str, headers: dict[str, str], body: bytes) -> bytes:
        now, digest = self._clock.now(), hashlib.sha256(body).hexdigest()
        date = f"{now:%Y%m%dT%H%M%SZ}"
        scope = f"{date[:8]}/{self._region}/s3/aws4_request"
        all_headers = {**headers, "host": self._host, "x-amz-content-sha256": digest, "x-amz-date": date}
        if body:
            all_headers["content-md5"] = b64encode(hashlib.md5(body, usedforsecurity=False).digest()).decode()
        names = sorted(all_headers)
        signed = ";".join(names)
        lines = "".join(f"{name}:{all_headers[name]}\n" for name in names)
        request = f"{method}\n{path}\n{query}\n{lines}\n{signed}\n{digest}"
        text = f"AWS4-HMAC-SHA256\n{date}\n{scope}\n{hashlib.sha256(request.encode()).hexdigest()}"
        key = f"AWS4{self._secret}".encode()
        for part in scope.split("/"):
            key = hmac.digest(key, part.encode(), "sha256")
        signature = hmac.digest(key, text.encode(), "sha256").hex()
        all_headers["content-length"] = str(len(body))
        all_headers["authorization"] = (
            f"AWS4-HMAC-SHA256 Credential={self._access_key_id}/{scope}, SignedHeaders={signed}, Signature={signature}"
        )
        target = f"{path}?{query}" if query else path
        sent = "".join(f"{name}: {value}\r\n" for name, value in all_headers.items())
        return f"{method} {target} HTTP/1.1\r\n{sent}connection: close\r\n\r\n".encode()


def _failure(response: Response | Failure) -> Failure | None:
    if isinstance(response, Failure):
        return response
    return None if response.status < 300 else of_status(response.status, response.body)


def _date(until: datetime) -> str:
    """Format the time, rounded up to a second, so that the lock does not end early."""
    moment = datetime.fromtimestamp(-(-until.timestamp() // 1), UTC)
    return f"{moment:%Y-%m-%dT%H:%M:%SZ}"


class _ResponseReader(asyncio.Protocol):
    """Reads one complete response."""

    def __init__(self) -> None:
        self.response: asyncio.Future[Response | Failure] = asyncio.get_running_loop().create_future()
        self._headers: dict[str, str] = {}
        self._body = b""
        self._parser: Any = httptools.HttpResponseParser(self)

    def data_received(self, data: bytes) -> None:
        try:
            self._parser.feed_data(data)
        except httptools.HttpParserError:
            self._settle(Failure("sent an incomplete response"))

    def connection_lost(self, _exc: Exception | None) -> None:
        self._settle(Failure("closed the connection early"))

    def _settle(self, outcome: Response | Failure) -> None:
        if not self.response.done():
            self.response.set_result(outcome)

    # httptools

    def on_header(self, name: bytes, value: bytes) -> None:
        self._headers[name.decode("latin-1").lower()] = value.decode("latin-1")

    def on_body(self, piece: bytes) -> None:
        if len(self._body) < _MAX_BODY_BYTES:
            self._body += piece

    def on_message_complete(self) -> None:
        status = self._parser.get_status_code()
        if status >= 200:  # otherwise it is interim, and the final response follows (RFC 9110, 15.2)
            self._settle(Response(status, self._headers, self._body.decode("utf-8", "replace")))
        self._headers, self._body = {}, b""
