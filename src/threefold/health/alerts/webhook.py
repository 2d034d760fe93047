"""Posts a message to a webhook, signed like the CRM's webhooks. The URL may be a secret, so no error contains it."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from datetime import datetime
from typing import Final

from threefold.health.alerts.channels import SOCKET_TIMEOUT_S, AlertReceiver, url_in
from threefold.health.alerts.messages import Message
from threefold.health.alerts.webhook_formats import Format, body_of, format_of, is_from_ntfy, refusal_in
from threefold.kernel.errors import Unavailable
from threefold.kernel.network.http_client import HttpRequest, send_blocking, try_connection
from threefold.kernel.protocols.webhook_signature import webhook_headers
from threefold.settings.sections.sections import Settings

_ANSWER_BYTES: Final = 4096


@dataclass(frozen=True, slots=True)
class Webhook:
    url: str = field(repr=False)
    secret: str | None = field(repr=False)
    form: Format | None = None  # None: by the URL
    on_ntfy: Callable[[], None] | None = None  # called if the answer to a test shows that the receiver is ntfy

    def try_connection(self) -> None:
        """Test that the webhook's server accepts a connection. Raises Unavailable.

        It gets no request, because a receiver can take any request for an alert.
        """
        try_connection(HttpRequest("POST", self.url, proxy=True), SOCKET_TIMEOUT_S)

    def send(self, message: Message, now: datetime) -> None:
        """Post a message to the webhook. Raises Unavailable.

        Only a test message looks for an error in the answer's body: a wrong guess would repeat alerts.
        """
        body = body_of(message, self.form or format_of(self.url))
        headers = webhook_headers(message.id, body, self.secret, now)
        max_bytes = _ANSWER_BYTES if message.event == "test" else 0
        response = send_blocking(HttpRequest("POST", self.url, headers, body, max_bytes, proxy=True), SOCKET_TIMEOUT_S)
        if not response.accepted:
            raise Unavailable(f"HTTP status {response.status}")
        if refusal := refusal_in(response.body):
            raise Unavailable(f"HTTP status {response.status}, but the answer has {refusal}")
        if self.on_ntfy and is_from_ntfy(response.body):
            self.on_ntfy()


def receivers(settings: Settings) -> dict[str, AlertReceiver]:
    """Build the receiver of [alerts] webhook."""
    alerts = settings.alerts

    def webhook() -> Webhook:
        url = url_in(settings, "webhook")
        secret = settings.secret(alerts.secret) if alerts.secret else None
        return Webhook(url, secret, alerts.webhook_format, receiver.is_ntfy.set)

    receiver = AlertReceiver(
        send=lambda message, now: webhook().send(message, now),
        try_connection=lambda: webhook().try_connection(),
        read_secrets=webhook,
    )
    return {"webhook": receiver}
