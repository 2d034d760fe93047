"""The checks and the security headers of pages that open with a secret link.

The pages are below a random path, which only the link contains. A cookie would be weaker: browsers send it to every
port of the host, also to a server of another local user. The path is also the CSRF token. The Host check prevents DNS
rebinding. The CRM has sessions instead, and its own checks (threefold_crm/edge/gate.py).
"""

from __future__ import annotations

import hmac
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import Final, NamedTuple
from urllib.parse import urlsplit

from starlette.requests import Request
from starlette.responses import PlainTextResponse, Response
from starlette.types import ASGIApp, Message, Receive, Scope, Send

from threefold.kernel.network.loopback import is_loopback
from threefold.kernel.output.words import sentence

_MAX_BODY_BYTES: Final = 1 << 20
_POLICY: Final = (
    b"default-src 'none'; script-src 'self'; style-src 'self'; connect-src 'self'; img-src data:; form-action 'self'; "
    b"frame-ancestors 'none'; base-uri 'none'"
)
_HEADERS: Final = (
    (b"content-security-policy", _POLICY),
    (b"cache-control", b"no-store"),
    (b"x-content-type-options", b"nosniff"),
    (b"referrer-policy", b"same-origin"),  # with no-referrer, forms send "Origin: null"
    (b"cross-origin-opener-policy", b"same-origin"),
    (b"cross-origin-resource-policy", b"same-origin"),
)


class Denial(NamedTuple):
    status: int
    message: str
    hint: str

    def as_text(self) -> Response:
        return PlainTextResponse(f"{sentence(self.message)}\n{sentence(self.hint)}\n", self.status)


@dataclass(frozen=True, slots=True)
class Exposure:
    """Under which host names a web server may be reached.

    ``public_url`` is that of a proxy, or has TLS. ``any_host`` says that this server has TLS, so the browser checks the
    name. ``only_public_host`` refuses every host name but that of ``public_url`` and the loopback names.
    """

    public_url: str | None = None
    any_host: bool = False
    only_public_host: bool = False


def guarded(app: ASGIApp, deny: Callable[[Request], Awaitable[Response | None]]) -> ASGIApp:
    """Wrap a web application with an access check, and add the security headers to every response.

    ``deny`` runs first for every request, and may change its scope. A response from it replaces that of ``app``.
    """

    async def serve(scope: Scope, receive: Receive, send: Send) -> None:
        async def send_with_headers(message: Message) -> None:
            if message["type"] == "http.response.start":
                message["headers"] = [*message.get("headers", ()), *_HEADERS]
            await send(message)

        inner = dict(scope)
        await (await deny(Request(inner)) or app)(inner, receive, send_with_headers)

    return serve


def check_origin(request: Request, exposure: Exposure, command: str, host_hint: str) -> Denial | None:
    """Checks the Host and Origin headers. Any loopback port is accepted, so that an SSH tunnel works."""
    host, public = request.headers.get("host", ""), urlsplit((exposure.public_url or "").lower())
    is_public = bool(public.netloc) and host.lower().removesuffix(":443") == public.netloc.removesuffix(":443")
    any_host = (exposure.any_host or public.scheme == "https") and not exposure.only_public_host
    if not (any_host or is_public or is_loopback(host)):
        return Denial(421, "unknown Host header", host_hint)
    origins = {None, f"{request.scope['scheme']}://{host}"}
    if public.netloc:
        origins.add(f"{public.scheme}://{public.netloc.removesuffix(':443')}")
    if request.headers.get("origin") not in origins:
        return Denial(403, "the request was made by another site", f"use the pages of `{command}`")
    return None


def check_size(request: Request) -> Denial | None:
    if "transfer-encoding" in request.headers or int(request.headers.get("content-length", 0)) > _MAX_BODY_BYTES:
        return Denial(413, "the request is too large", "send at most 1 MiB, with Content-Length")
    return None


def split_link(request: Request) -> tuple[str, str]:
    """The secret that the request's path begins with, and the rest of the path."""
    secret, _, rest = request.scope["path"][1:].partition("/")
    return secret, rest


def matches(given: str, secret: str | None) -> bool:
    return secret is not None and hmac.compare_digest(given.encode(), secret.encode())
