"""The signature of webhooks: those of alerts, of telephone systems and of the CRM.

A request has the header ``Webhook-Signature: t=<seconds since 1970>,v1=<hex>``. ``hex`` is the HMAC-SHA256 of
``<t>.<body>`` with the webhook's secret as the key. The receiver calculates it from the received bytes and rejects
requests that are older than five minutes, which prevents replay attacks. ``Webhook-Id`` is the same for all attempts
of a message, so that the receiver can detect duplicates.

Pure.
"""

from __future__ import annotations

import hmac
from datetime import datetime
from typing import Final

_TOLERANCE_S: Final = 300


def sign(secret: str, at: int, body: bytes) -> str:
    """Sign a webhook's body, sent at the Unix time ``at``, and return the value of ``Webhook-Signature``."""
    return f"t={at},v1={hmac.digest(secret.encode(), b'%d.%b' % (at, body), 'sha256').hex()}"


def webhook_headers(message_id: str, body: bytes, secret: str | None, now: datetime) -> dict[str, str]:
    """Build the HTTP headers for a webhook's JSON message. Without a secret, the message is not signed."""
    signed = {} if secret is None else {"Webhook-Signature": sign(secret, int(now.timestamp()), body)}
    return {"Content-Type": "application/json", "Webhook-Id": message_id, **signed}


def verify_signature(secret: str, header: str, body: bytes, now: int) -> bool:
    """Decide as a receiver whether a ``Webhook-Signature`` header fits the body, and is recent enough."""
    at = header.partition(",")[0].removeprefix("t=")
    if not (at.isascii() and at.isdecimal() and len(at) < 20) or abs(now - int(at)) > _TOLERANCE_S:
        return False
    return hmac.compare_digest(sign(secret, int(at), body).encode(), header.encode())
