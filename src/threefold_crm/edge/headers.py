"""The security headers of every response, and access to the headers of a request. Pure.

The Content-Security-Policy allows only the CRM's own origin: no inline scripts or styles, no forms to other sites. A
script that was injected into the text of a record can neither run nor send data to another site.

No page can be shown in a frame. The HTML of an e-mail asks for that with `X-Frame-Options: SAMEORIGIN`, and then gets
another policy: it has its own styles, but runs no script and loads nothing.
"""

from __future__ import annotations

import ipaddress
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Final
from urllib.parse import urlsplit

from threefold_crm.edge.rate_limits import bucket_key

Pairs = list[tuple[bytes, bytes]]

UNSAFE: Final = frozenset({"POST", "PUT", "PATCH", "DELETE"})
MAX_HEADER_BYTES: Final = 16 * 1024

_POLICY: Final = (
    b"default-src 'self'; script-src 'self'; style-src 'self'; img-src 'self' data: blob:; connect-src 'self'; "
    b"worker-src 'self'; manifest-src 'self'; object-src 'none'; frame-src 'self'; frame-ancestors 'none'; "
    b"form-action 'self'; base-uri 'none'"
)
# With allow-same-origin, the service worker signs the request and the page can measure the frame's content.
_FRAMED_POLICY: Final = (
    b"sandbox allow-same-origin allow-popups allow-popups-to-escape-sandbox; default-src 'none'; "
    b"style-src 'unsafe-inline'; img-src data:; frame-ancestors 'self'; form-action 'none'; base-uri 'none'"
)
_FRAMED: Final = (b"x-frame-options", b"SAMEORIGIN")
_FRAMED_HEADERS: Final = dict([_FRAMED, (b"content-security-policy", _FRAMED_POLICY)])
_PERMISSIONS: Final = (
    b"camera=(), microphone=(), geolocation=(), payment=(), usb=(), "
    b"publickey-credentials-get=(self), publickey-credentials-create=(self)"
)
_SECURITY_HEADERS: Final[Pairs] = [
    (b"content-security-policy", _POLICY),
    (b"x-content-type-options", b"nosniff"),
    (b"x-frame-options", b"DENY"),
    (b"referrer-policy", b"no-referrer"),
    (b"cross-origin-opener-policy", b"same-origin"),
    (b"cross-origin-resource-policy", b"same-origin"),
    (b"permissions-policy", _PERMISSIONS),
]
_HSTS: Final = (b"strict-transport-security", b"max-age=63072000; includeSubDomains")
_PORTS: Final = {"http": 80, "https": 443}
_NO_STORE: Final = (b"cache-control", b"no-store")
# A response may add a policy of its own, as uploaded files do. Browsers enforce both, so it can only restrict.
_OVERRIDDEN: Final = frozenset(name for name, _ in (*_SECURITY_HEADERS, _HSTS)) - {b"content-security-policy"}


@dataclass(frozen=True, slots=True)
class PublicOrigin:
    """The public origin of the CRM. Passkeys are bound to its host, proofs and cookies to the whole origin."""

    url: str  # scheme://host[:port], in lower case
    host: str  # host[:port], as in the Host header
    name: str  # the host alone: WebAuthn's relying party id

    @property
    def secure(self) -> bool:
        return self.url.startswith("https:")

    def is_named(self, host: str) -> bool:
        """Whether a Host header names this origin, with or without the scheme's default port."""
        usual = f":{_PORTS['https' if self.secure else 'http']}"
        return host.strip().lower().removesuffix(usual) == self.host

    def address(self, raw_path: str) -> str:
        return self.url + raw_path


def origin_of(public_url: str) -> PublicOrigin | None:
    """The origin of a URL. None for http on another host than localhost: browsers then refuse passkeys and cookies.

    The path is ignored: the CRM is served at the root of its host.
    """
    try:
        parts = urlsplit(public_url)
        _ = parts.port
        name = _normalize_host(parts.hostname or "")
    except ValueError:
        return None
    local = name == "localhost" or name.endswith(".localhost")
    if not name or parts.scheme not in {"http", "https"} or (parts.scheme == "http" and not local):
        return None
    host = f"[{name}]" if ":" in name else name
    if parts.port not in {None, _PORTS[parts.scheme]}:
        host += f":{parts.port}"
    return PublicOrigin(f"{parts.scheme}://{host}", host, name)


def _normalize_host(name: str) -> str:
    """The host name in lower case and ASCII, as in the Host header. Raises ValueError."""
    if ":" in name:
        return str(ipaddress.IPv6Address(name))
    return name.lower() if name.isascii() else name.encode("idna").decode()


def with_security_headers(headers: Iterable[tuple[bytes, bytes]], origin: PublicOrigin, *, public: bool) -> Pairs:
    """The response's headers with the security headers added.

    Responses with data are never cached. ``public``: the response may set its own Cache-Control.
    """
    given = list(headers)
    names = {name.lower() for name, _ in given}
    added = [*_SECURITY_HEADERS, *([_HSTS] if origin.secure else [])]
    if _FRAMED in given:
        added = [*(dict(added) | _FRAMED_HEADERS).items(), (b"x-dns-prefetch-control", b"off")]
    if not public or b"cache-control" not in names:
        given = [pair for pair in given if pair[0].lower() != b"cache-control"]
        added.append(_NO_STORE)
    return [pair for pair in given if pair[0].lower() not in _OVERRIDDEN] + added


class RequestHeaders:
    """The headers of a request."""

    def __init__(self, pairs: Iterable[tuple[bytes, bytes]]) -> None:
        self._held: dict[bytes, list[bytes]] = {}
        self.size = 0
        for name, value in pairs:
            self.size += len(name) + len(value) + 4
            self._held.setdefault(name.lower(), []).append(value)

    def get(self, name: str) -> str:
        """The first value of a header; "" if there is none."""
        values = self._held.get(name.encode())
        return values[0].decode("latin-1") if values else ""

    def last(self, name: str) -> str:
        """The last element of a list header, to which proxies append in the same line or in a new one."""
        values = self._held.get(name.encode())
        return values[-1].decode("latin-1").rpartition(",")[2].strip() if values else ""

    def count(self, name: str) -> int:
        return len(self._held.get(name.encode(), ()))

    def cookie(self, name: str) -> str:
        """A cookie's value; "" if there is none."""
        for line in self._held.get(b"cookie", ()):
            for pair in line.decode("latin-1").split(";"):
                key, _, value = pair.strip().partition("=")
                if key == name:
                    return value
        return ""

    def navigates(self, method: str) -> bool:
        """Whether a browser navigates to a page, as opposed to a script that requests data."""
        if method not in {"GET", "HEAD"} or self.get("hx-request"):
            return False
        return self.get("sec-fetch-mode") == "navigate" or "text/html" in self.get("accept")

    def from_elsewhere(self, origin: PublicOrigin) -> bool:
        """Whether another site caused the request. Requests with an unsafe method are then rejected."""
        given = self.get("origin")
        if given and given.lower() != origin.url:
            return True
        return self.get("sec-fetch-site") not in {"", "same-origin", "none"}


def client_address(client: tuple[str, int] | None, request_headers: RequestHeaders, *, trust_proxy: bool) -> str:
    """The client's address: the last one that a trusted proxy added, or that of the connection."""
    if trust_proxy and (last := request_headers.last("x-forwarded-for")):
        return bucket_key(_without_port(last))
    return bucket_key(client[0]) if client else ""


def _without_port(address: str) -> str:
    """Some proxies add the client's port: ``192.0.2.7:51234``, ``[2001:db8::7]:51234``."""
    if address.startswith("["):
        return address[1:].partition("]")[0]
    return address.partition(":")[0] if address.count(":") == 1 else address
