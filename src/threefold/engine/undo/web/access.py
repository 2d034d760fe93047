"""Checks every request of `threefold records serve`, and adds the security headers to every response.

The pages are below a random path, which only the access link contains. A cookie would be weaker: browsers send it to
every port of the host, also to a server of another local user. The path is also the CSRF token. The Host check prevents
DNS rebinding. The API needs the bearer token.
"""

from __future__ import annotations

import hmac
import ipaddress
from dataclasses import dataclass, field
from typing import Final
from urllib.parse import urlsplit

from starlette.requests import Request
from starlette.responses import JSONResponse, PlainTextResponse, Response
from starlette.types import ASGIApp, Message, Receive, Scope, Send

from threefold.kernel.words import sentence

API_PREFIX: Final = "/api/v1"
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


@dataclass(frozen=True, slots=True)
class AccessSecrets:
    """None turns the pages or the API off."""

    page_path: str | None = field(repr=False)
    api_token: str | None = field(repr=False)


def is_loopback(address: str) -> bool:
    """Whether HOST or HOST:PORT names this machine's loopback interface."""
    try:
        host = urlsplit(f"//{address}").hostname or ""
        return host == "localhost" or ipaddress.ip_address(host).is_loopback
    except ValueError:
        return False


def with_security_headers(send: Send) -> Send:
    async def send_with_headers(message: Message) -> None:
        if message["type"] == "http.response.start":
            message["headers"] = [*message.get("headers", ()), *_HEADERS]
        await send(message)

    return send_with_headers


def is_too_large(request: Request) -> bool:
    return "transfer-encoding" in request.headers or int(request.headers.get("content-length", 0)) > _MAX_BODY_BYTES


class AccessMiddleware:
    def __init__(self, app: ASGIApp, secrets: AccessSecrets) -> None:
        self._app = app
        self._secrets = secrets

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        await (self._denial(Request(scope)) or self._app)(scope, receive, with_security_headers(send))

    def _denial(self, request: Request) -> Response | None:
        headers, path = request.headers, request.scope["path"]
        is_api = path.startswith(f"{API_PREFIX}/")
        deny = _json_denial if is_api else text_denial
        host = headers.get("host", "")
        if not is_loopback(host):  # any port, so that an SSH tunnel works
            return deny(421, "unknown Host header", "use 127.0.0.1 or localhost")
        if headers.get("origin") not in {None, f"http://{host}"}:
            return deny(403, "the request was made by another site", "use the pages of `threefold records serve`")
        if is_api and not matches(_bearer_token(request), self._secrets.api_token):
            hint = "give [crm] records_token the secret of [records] token, and start the service with --database"
            return deny(401, "the records service rejected the token", hint)
        if not is_api and not matches(path[1:].partition("/")[0], self._secrets.page_path):
            hint = "open the link that `threefold records serve` printed; each start prints a new one"
            return deny(403, "the access link is required", hint if self._secrets.page_path else "use the CRM")
        if is_too_large(request):
            return deny(413, "the request is too large", "send at most 1 MiB, with Content-Length")
        return None


def _bearer_token(request: Request) -> str:
    scheme, _, token = request.headers.get("authorization", "").partition(" ")
    return token if scheme.lower() == "bearer" else ""


def matches(given: str, secret: str | None) -> bool:
    return secret is not None and hmac.compare_digest(given.encode(), secret.encode())


def _json_denial(status: int, message: str, hint: str) -> Response:
    headers = {"WWW-Authenticate": "Bearer"} if status == 401 else None
    return JSONResponse({"kind": "Refused", "error": message, "hint": hint}, status, headers)


def text_denial(status: int, message: str, hint: str) -> Response:
    return PlainTextResponse(f"{sentence(message)}\n{sentence(hint)}\n", status)
