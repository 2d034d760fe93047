"""Posts an alert to a webhook, signed like the CRM's webhooks. The URL may be a secret, so no message contains it."""

from __future__ import annotations

import asyncio
import hmac
import json
from base64 import b64encode
from dataclasses import asdict, dataclass, field
from datetime import datetime
from http.client import HTTPException
from typing import Final
from urllib.error import URLError
from urllib.parse import unquote, urlsplit
from urllib.request import HTTPHandler, HTTPSHandler, OpenerDirector, ProxyHandler, Request, UnknownHandler

from threefold.records.alerts.beacon import Alert

_TIMEOUT_S: Final = 10.0


@dataclass(frozen=True, slots=True)
class AlertWebhook:
    system: str
    url: str = field(repr=False)
    secret: str | None = field(repr=False)

    async def send(self, alert: Alert, now: datetime) -> str:
        """Returns why the delivery failed; empty if the receiver has accepted it."""
        body = self._body(alert)
        headers = {"Content-Type": "application/json", "User-Agent": "threefold", "Webhook-Id": alert.id}
        if self.secret is not None:
            seconds = int(now.timestamp())
            mac = hmac.digest(self.secret.encode(), b"%d.%b" % (seconds, body), "sha256")
            headers["Webhook-Signature"] = f"t={seconds},v1={mac.hex()}"
        try:
            status = await asyncio.to_thread(self._post, body, headers)
        except (OSError, HTTPException, ValueError) as error:
            cause = error.reason if isinstance(error, URLError) else error
            return str(getattr(cause, "strerror", None) or type(cause).__name__)
        return "" if 200 <= status < 300 else f"HTTP status {status}"

    def _body(self, alert: Alert) -> bytes:
        facts = asdict(alert)
        del facts["pending"]
        at = f"{datetime.fromisoformat(alert.at):%Y-%m-%d %H:%M:%S} UTC"
        text = f"{self.system}: mass change in database {alert.database} at {at}. {alert.summary}."
        text += "".join(f" {mark.capitalize()}." for mark in alert.marks)
        if alert.command:
            text += f" To preview its undo: `{alert.command}`"
        return json.dumps({"event": "mass_change", "system": self.system, "text": text, **facts}).encode()

    def _post(self, body: bytes, headers: dict[str, str]) -> int:
        parts = urlsplit(self.url)
        credentials, _, host = parts.netloc.rpartition("@")
        if credentials:
            headers["Authorization"] = f"Basic {b64encode(unquote(credentials).encode()).decode()}"
        opener = OpenerDirector()  # without redirects, which would turn the request into a GET
        for handler in (ProxyHandler(), HTTPHandler(), HTTPSHandler(), UnknownHandler()):
            opener.add_handler(handler)
        request = Request(parts._replace(netloc=host).geturl(), body, headers)  # noqa: S310 - only HTTP has a handler
        with opener.open(request, timeout=_TIMEOUT_S) as response:
            return int(response.status)
