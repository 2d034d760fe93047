"""Retention locks on S3 and compatible stores: PUT with a lock, PutObjectRetention, GetObjectRetention.

obstore does not support these requests: its default headers are fixed when a store is opened, but the end of a lock
changes. So this module signs and sends them itself. No commit waits for them. S3 requires a digest of the body ("Using
S3 Object Lock"); Content-MD5 is the one that all servers support.

Invariant 7 applies as in remote.py: a result is definite only after the complete response was read, and no request is
sent twice. No request here asks to bypass a lock.
"""

from __future__ import annotations

import hashlib
import re
import ssl
from base64 import b64encode
from datetime import UTC, datetime
from typing import Final
from urllib.parse import quote, urlsplit

from threefold.kernel.clock import Clock
from threefold.kernel.network.http_client import (
    HttpRequest,
    NoAnswer,
    NotSent,
    RequestFault,
    Response,
    ResponseReading,
    send,
)
from threefold.kernel.protocols.sigv4 import Signer
from threefold.storage.stores.failures import SILENT, RequestFailure, not_connected, of_status
from threefold.storage.stores.time_limits import NO_LIMIT_S, Peer, any_download, sending

_UNTIL: Final = re.compile(r"<RetainUntilDate>([^<]{10,40})</RetainUntilDate>")
_MAX_BODY_BYTES: Final = 65536
_NO_LOCK_CODES: Final = {"NoSuchObjectLockConfiguration", "ObjectLockConfigurationNotFoundError"}
_REASONS: Final = {RequestFault.TIMEOUT: SILENT, RequestFault.CLOSED: "closed the connection early"}


class S3Locks:
    """Sets and reads retention locks in one bucket, with requests that it signs itself and path-style URLs.

    ``mode`` is the mode of new locks: COMPLIANCE or GOVERNANCE. ``seconds`` is the time allowed without progress.
    """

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
        """Prepare to sign requests for ``bucket`` at the URL ``endpoint``, without connecting."""
        url = urlsplit(endpoint)
        self._origin, self._path = f"{url.scheme}://{url.netloc}", f"/{bucket}/"
        self._tls, self._clock, self._mode = tls, clock, mode
        self._peer = Peer({url.port or (443 if tls else 80)})
        self._signer = Signer(url.netloc, region, access_key_id, secret_access_key)

    @property
    def clock(self) -> Clock:
        return self._clock

    async def create(self, key: str, body: bytes, until: datetime, seconds: float) -> RequestFailure | None:
        """Create the object if it does not exist, with a lock that starts at creation."""
        headers = {
            "if-none-match": "*",
            "x-amz-object-lock-mode": self._mode,
            "x-amz-object-lock-retain-until-date": _date(until),
        }
        return _failure(await self.send("PUT", key, "", headers, body, seconds))

    async def version(self, key: str, seconds: float) -> str | RequestFailure:
        """Return the id of the object's newest version, or "" if the bucket is not versioned."""
        response = await self.send("GET", key, "", {"range": "bytes=0-0"}, b"", seconds)
        found = _failure(response)
        if isinstance(response, RequestFailure) or (found is not None and not found.past_the_end):
            return found or RequestFailure("sent an empty response")
        version = response.headers.get("x-amz-version-id", "")
        return "" if version == "null" else version

    async def delete_version(self, key: str, version: str, seconds: float) -> RequestFailure | None:
        """Delete an object version permanently. Without ``version``, this is a normal delete."""
        query = f"versionId={quote(version, safe='-._~')}" if version else ""
        return _failure(await self.send("DELETE", key, query, {}, b"", seconds))

    async def lock(self, key: str, until: datetime, seconds: float) -> RequestFailure | None:
        """Set the retention lock of an existing object to end at ``until``. Returns None on success."""
        document = (
            f'<Retention xmlns="http://s3.amazonaws.com/doc/2006-03-01/"><Mode>{self._mode}</Mode>'
            f"<RetainUntilDate>{_date(until)}</RetainUntilDate></Retention>"
        )
        return _failure(await self.send("PUT", key, "retention=", {}, document.encode(), seconds))

    async def locked_until(self, key: str, seconds: float, version: str = "") -> datetime | RequestFailure | None:
        """Return the time when the retention lock of a version ends, by default that of the current version.

        Returns None if the object has no lock, or does not exist.
        """
        query = f"retention=&versionId={quote(version, safe='-._~')}" if version else "retention="
        response = await self.send("GET", key, query, {}, b"", seconds)
        failure = _failure(response)
        if isinstance(response, RequestFailure) or failure is not None:
            none = failure is not None and (failure.absent or failure.code in _NO_LOCK_CODES)
            return None if none else failure
        found = _UNTIL.search(response.body.decode(errors="replace"))
        if found is None:
            return RequestFailure("returned no valid end date for the lock")
        try:
            until = datetime.fromisoformat(found[1])
        except ValueError:
            return RequestFailure("returned no valid end date for the lock")
        return until if until.tzinfo is not None else until.replace(tzinfo=UTC)

    async def send(
        self,
        method: str,
        key: str,
        query: str,
        headers: dict[str, str],
        body: bytes,
        seconds: float,
        *,
        max_bytes: int = _MAX_BODY_BYTES,
    ) -> Response | RequestFailure:
        """Sign and send one request. ``query`` is in canonical form; an empty ``key`` addresses the bucket."""
        path = self._path + quote(key, safe="/-._~")
        if body:
            headers = {**headers, "content-md5": b64encode(hashlib.md5(body, usedforsecurity=False).digest()).decode()}
        signed = self._signer.sign(method, path, query, headers, hashlib.sha256(body).hexdigest(), self._clock.now())
        request = HttpRequest(
            method, f"{self._origin}{path}?{query}", signed, body, max_bytes, ResponseReading.TO_END, self._tls
        )
        carrier = any_download if max_bytes > _MAX_BODY_BYTES else sending(len(body))
        try:
            async with self._peer.limit(seconds, carrier, len(body)):
                return await send(request, NO_LIMIT_S)
        except TimeoutError:
            return RequestFailure(SILENT)
        except NotSent as error:
            return not_connected(error.cause or OSError())
        except NoAnswer as error:
            return RequestFailure(_REASONS.get(error.fault, "sent an incomplete response"))


def _failure(response: Response | RequestFailure) -> RequestFailure | None:
    """Return the failure of a request, including an HTTP error status, or None if the request succeeded."""
    if isinstance(response, RequestFailure):
        return response
    return None if response.status < 300 else of_status(response.status, response.body.decode(errors="replace"))


def _date(until: datetime) -> str:
    """Format the end of a lock for S3, rounded up to a second, so that the lock does not end early."""
    moment = datetime.fromtimestamp(-(-until.timestamp() // 1), UTC)
    return f"{moment:%Y-%m-%dT%H:%M:%SZ}"
