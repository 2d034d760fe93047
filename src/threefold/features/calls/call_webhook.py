"""Switches calls through a signed webhook, for telephone systems other than Kamailio (docs/howto/switch-calls.md)."""

from __future__ import annotations

import json
import ssl
from dataclasses import dataclass, field
from typing import Final

from threefold.features.calls.switch_record import CallRecord, Centre, id_hash
from threefold.kernel.clock import Clock
from threefold.kernel.errors import Unavailable
from threefold.kernel.network.http_client import HttpRequest, NoAnswer, send
from threefold.kernel.protocols.webhook_signature import webhook_headers

_HINT: Final = "check the receiver and [calls] webhook, then switch again"
_TIMEOUT_HINT: Final = "check the receiver, and raise [calls] timeout if it is slow"
_GATEWAY_TIMEOUT: Final = 504


@dataclass(frozen=True, slots=True)
class CallWebhook:
    """Implements `Connector`."""

    url: str = field(repr=False)
    secret: str = field(repr=False)
    system: str
    clock: Clock
    timeout_s: float
    tls: ssl.SSLContext | None = None
    name: str = "webhook"

    async def routing(self) -> None:
        return None

    async def preview(self, to: Centre) -> list[str]:
        return [f'send a signed request with "to": "{to}" to the webhook']

    async def switch(self, request: CallRecord) -> str:
        message_id = id_hash(request.id)
        message = {
            "event": "calls.switch",
            "system": self.system,
            "text": f"{self.system}: send calls to the {request.to} contact centre",
            "id": message_id,
            "at": request.at.isoformat(),
            "to": request.to,
            "by": request.by,
            "reason": request.reason,
        }
        body = json.dumps(message).encode()
        headers = webhook_headers(message_id, body, self.secret, self.clock.now())
        try:
            response = await send(
                HttpRequest("POST", self.url, headers, body, tls=self.tls, proxy=True), self.timeout_s
            )
        except NoAnswer as error:
            raise NoAnswer(f"the webhook has not confirmed it: {error.message}", hint=_TIMEOUT_HINT) from None
        except Unavailable as error:
            raise Unavailable(f"cannot connect to the webhook: {error.message}", hint=_HINT) from None
        if response.status == _GATEWAY_TIMEOUT:
            raise NoAnswer(f"the webhook's gateway timed out (HTTP status {response.status})", hint=_TIMEOUT_HINT)
        if not response.accepted:  # its body is not shown: an error page can repeat the secret URL
            moved = "redirects are not followed: set [calls] webhook to the final URL"
            hint = moved if 300 <= response.status < 400 else _HINT
            raise Unavailable(f"the webhook answers with HTTP status {response.status}", hint=hint)
        return f"the webhook confirms that calls go to the {request.to} centre"
