"""Posts a message to a webhook, signed like the CRM's webhooks. The URL may be a secret, so no error contains it."""

from __future__ import annotations

import hmac
import json
from base64 import b64encode
from dataclasses import dataclass, field
from datetime import datetime
from http.client import HTTPException
from urllib.error import URLError
from urllib.parse import unquote, urlsplit
from urllib.request import HTTPHandler, HTTPSHandler, OpenerDirector, ProxyHandler, Request, UnknownHandler

from threefold.kernel.errors import Unavailable
from threefold.monitoring.channels import SOCKET_TIMEOUT_S
from threefold.monitoring.messages import Message


@dataclass(frozen=True, slots=True)
class Webhook:
    url: str = field(repr=False)
    secret: str | None = field(repr=False)

    def send(self, message: Message, now: datetime) -> None:
        """Raises Unavailable."""
        common = {"event": message.event, "system": message.system, "text": message.text, "id": message.id}
        body = json.dumps({**common, **message.facts}).encode()
        headers = {"Content-Type": "application/json", "User-Agent": "threefold", "Webhook-Id": message.id}
        if self.secret is not None:
            seconds = int(now.timestamp())
            mac = hmac.digest(self.secret.encode(), b"%d.%b" % (seconds, body), "sha256")
            headers["Webhook-Signature"] = f"t={seconds},v1={mac.hex()}"
        try:
            status = self._post(body, headers)
        except (OSError, HTTPException, ValueError) as error:
            cause = error.reason if isinstance(error, URLError) else error
            raise Unavailable(str(getattr(cause, "strerror", None) or type(cause).__name__)) from None
        if not 200 <= status < 300:
            raise Unavailable(f"HTTP status {status}")

    def _post(self, body: bytes, headers: dict[str, str]) -> int:
        parts = urlsplit(self.url)
        credentials, _, host = parts.netloc.rpartition("@")
        if credentials:
            headers["Authorization"] = f"Basic {b64encode(unquote(credentials).encode()).decode()}"
        opener = OpenerDirector()  # without redirects, which would turn the request into a GET
        for handler in (ProxyHandler(), HTTPHandler(), HTTPSHandler(), UnknownHandler()):
            opener.add_handler(handler)
        request = Request(parts._replace(netloc=host).geturl(), body, headers)  # noqa: S310 - only HTTP has a handler
        with opener.open(request, timeout=SOCKET_TIMEOUT_S) as response:
            return int(response.status)
