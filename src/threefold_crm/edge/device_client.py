"""A client of the CRM that works like an employee's device: it enrols with an invitation and signs each request.

The proofs are those of RFC 9449, as a browser sends them (docs/reference/crm-api.md).
"""

from __future__ import annotations

import json
import secrets
from datetime import datetime
from hashlib import sha256
from typing import Any, Final
from urllib.parse import urlencode, urlsplit

from joserfc import jws
from joserfc.jwk import ECKey
from joserfc.util import urlsafe_b64encode

from threefold.kernel.clock import Clock
from threefold.kernel.errors import Unavailable
from threefold.kernel.network.http_client import HttpRequest, Response, send_blocking

_TIMEOUT_S: Final = 20.0
_MAX_RESPONSE_BYTES: Final = 64 << 20


class Form(dict[str, str]):
    """Fields that are sent as a page's form sends them. Any other content is sent as JSON."""


class DeviceClient:
    """A device with a key of its own. ``url``: the CRM's public address."""

    def __init__(self, url: str, clock: Clock) -> None:
        self._url = url.rstrip("/")
        self._clock = clock
        self._key = ECKey.generate_key("P-256", private=True)
        self._token = ""

    def enrol(self, link: str, device: str) -> None:
        """Enrol with the invitation in ``link``. Raises Unavailable with the CRM's answer."""
        asked = {
            "token": urlsplit(link).fragment,
            "device": device,
            "password": secrets.token_urlsafe(24),
            "bearer": True,
        }
        answer = self.ask("POST", "/connect/enrol", asked)
        self._token = str(answer.json()["token"])

    def ask(
        self, method: str, target: str, sent: Any = None, *, accept: str = "application/json", etag: str = ""
    ) -> Response:
        """Send a request. Raises Unavailable unless it succeeds."""
        answer = self.send(method, target, sent, accept=accept, etag=etag)
        if not answer.accepted:
            raise Unavailable(f"the CRM answered {method} {target} with {answer.status}: {answer.body[:300]!r}")
        return answer

    def send(
        self,
        method: str,
        target: str,
        sent: Any = None,
        *,
        accept: str = "application/json",
        key: str = "",
        etag: str = "",
    ) -> Response:
        """Send a request and return any answer. Raises Unavailable without an answer.

        ``key``: the Idempotency-Key. ``etag``: for If-Match.
        """
        headers = {"Accept": accept, "DPoP": self._proof(method, target.partition("?")[0])}
        body = None
        if isinstance(sent, Form):
            body, headers["Content-Type"] = urlencode(sent).encode(), "application/x-www-form-urlencoded"
        elif sent is not None:
            body, headers["Content-Type"] = json.dumps(sent).encode(), "application/json"
        if body is not None:
            headers["Origin"] = self._url
        if key:
            headers["Idempotency-Key"] = key
        if etag:
            headers["If-Match"] = etag
        if self._token:
            headers["Authorization"] = f"DPoP {self._token}"
        try:
            return send_blocking(
                HttpRequest(method, self._url + target, headers, body, _MAX_RESPONSE_BYTES), _TIMEOUT_S
            )
        except Unavailable as error:
            raise Unavailable(f"the CRM does not answer at {self._url}: {error}") from None

    def _proof(self, method: str, path: str) -> str:
        now: datetime = self._clock.now()
        claims: dict[str, Any] = {
            "htm": method,
            "htu": self._url + path,
            "iat": int(now.timestamp()),
            "jti": secrets.token_urlsafe(16),
        }
        if self._token:
            claims["ath"] = urlsafe_b64encode(sha256(self._token.encode()).digest()).decode()
        header = {"typ": "dpop+jwt", "alg": "ES256", "jwk": self._key.as_dict(private=False)}
        return jws.serialize_compact(header, json.dumps(claims), self._key, algorithms=["ES256"])
