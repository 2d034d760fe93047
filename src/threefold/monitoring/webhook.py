"""Posts a message to a webhook, signed like the CRM's webhooks. The URL may be a secret, so no error contains it."""

from __future__ import annotations

import json
from dataclasses import dataclass, field
from datetime import datetime

from threefold.kernel.errors import Unavailable
from threefold.kernel.webhook import post, webhook_headers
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
        response = post(self.url, body, webhook_headers(message.id, body, self.secret, now), timeout_s=SOCKET_TIMEOUT_S)
        if not response.accepted:
            raise Unavailable(f"HTTP status {response.status}")
