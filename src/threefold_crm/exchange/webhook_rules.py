"""The rules for sending webhooks: signatures, retry intervals, and the addresses that are not allowed.

A delivery has the signature of kernel/protocols/webhook_signature.py. A webhook with ``signing`` "standard" follows the
Standard Webhooks specification (standardwebhooks.com) instead: ``Webhook-Signature: v1,<base64>`` is the HMAC-SHA256 of
``<Webhook-Id>.<Webhook-Timestamp>.<body>``. The key is the part of the secret after ``whsec_``, decoded from base64.

Pure.
"""

from __future__ import annotations

import binascii
import hmac
import ipaddress
import re
from base64 import b64decode, b64encode
from collections.abc import Callable
from typing import Final
from urllib.parse import urlsplit

from threefold.kernel.protocols.webhook_signature import sign
from threefold_crm.model.crm_errors import Invalid

ATTEMPTS: Final = 12  # within about a day; then the delivery is a dead letter
FIRST_PAUSE: Final = 10.0
LONGEST_PAUSE: Final = 6 * 3600.0
MAX_URL_LENGTH: Final = 2_000
STANDARD: Final = "standard"
SIGNINGS: Final = ("threefold", STANDARD)
_PREFIX: Final = "whsec_"
_SECRET_BYTES: Final = 32
_NAT64 = ipaddress.ip_network("64:ff9b::/96")
_HOST = re.compile(r"[A-Za-z0-9._-]+|[0-9A-Fa-f:.]+")  # a name, or an IPv6 address without its brackets


def signature_headers(signing: str, secret: str, delivery: str, at: int, body: bytes) -> dict[str, str]:
    """The headers that authenticate a delivery. ``delivery``: its id."""
    if signing != STANDARD:
        return {"Webhook-Id": delivery, "Webhook-Signature": sign(secret, at, body)}
    mac = hmac.digest(_key(secret), f"{delivery}.{at}.".encode() + body, "sha256")
    proof = f"v1,{b64encode(mac).decode()}"
    return {"Webhook-Id": delivery, "Webhook-Timestamp": str(at), "Webhook-Signature": proof}


def new_secret(random: Callable[[int], bytes]) -> str:
    """Suits both ways of signing."""
    return _PREFIX + b64encode(random(_SECRET_BYTES)).decode()


def is_standard_secret(secret: str) -> bool:
    """Whether the secret is valid for Standard Webhooks. Secrets of the first version may not be valid base64."""
    try:
        return 24 <= len(_key(secret)) <= 64
    except binascii.Error:
        return False


def retry_delay(attempts: int, chance: float) -> float | None:
    """Seconds until the next attempt after ``attempts`` failed ones, or None to give up.

    ``chance``: a random number from 0 to 1, which spreads the retries over time.
    """
    if attempts >= ATTEMPTS:
        return None
    return float(min(FIRST_PAUSE * 3 ** (attempts - 1), LONGEST_PAUSE) * (0.75 + chance / 2))


def check_url(url: str, *, private: bool) -> None:
    """Raise Invalid if the URL is not allowed for a receiver. ``private``: allow plain HTTP for private networks."""
    try:
        parts = urlsplit(url)
        _ = parts.port
    except ValueError:
        raise Invalid("invalid URL", {"url": "must be a URL like https://example.com/hook"}) from None
    wrong = ""
    if len(url) > MAX_URL_LENGTH:
        wrong = f"must not have more than {MAX_URL_LENGTH} characters"
    elif any(character <= " " or character > "~" for character in url):
        wrong = "must not contain spaces, control characters or non-ASCII characters; encode them"
    elif parts.scheme not in (("https", "http") if private else ("https",)) or not parts.hostname:
        wrong = "must begin with https:// and a host name"
    elif not _HOST.fullmatch(parts.hostname):
        wrong = "must have a valid host name"
    elif parts.username is not None or parts.password is not None:
        wrong = "must not contain a user name or password; the signature authenticates the sender"
    if wrong:
        raise Invalid(f"the URL {wrong}", {"url": wrong})


def is_public_address(address: str) -> bool:
    """Whether an IP address is public.

    Loopback, private, link-local (cloud metadata) and reserved addresses are not. An IPv4 address inside an IPv6
    address is checked as well.
    """
    try:
        found = ipaddress.ip_address(address)
    except ValueError:
        return False
    if isinstance(found, ipaddress.IPv6Address):
        inner = found.ipv4_mapped or found.sixtofour or (found.teredo or (None, None))[1]
        if found in _NAT64:
            inner = ipaddress.IPv4Address(int(found) & 0xFFFFFFFF)
        if inner is not None:
            return is_public_address(str(inner))
        if found.is_site_local or found.scope_id:
            return False
    return found.is_global and not (found.is_multicast or found.is_reserved or found.is_unspecified)


def _key(secret: str) -> bytes:
    return b64decode(secret.removeprefix(_PREFIX), validate=True)
