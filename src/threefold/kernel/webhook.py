"""Posts JSON over HTTP, signed like the CRM's webhooks. The URL may be a secret, so no error contains it."""

from __future__ import annotations

import asyncio
import hmac
import ssl
from base64 import b64encode
from collections.abc import Callable, Mapping
from concurrent.futures import Future
from dataclasses import dataclass
from datetime import datetime
from http.client import HTTPException
from threading import Thread
from typing import Final, TypeVar
from urllib.error import URLError
from urllib.parse import unquote, urlsplit
from urllib.request import HTTPHandler, HTTPSHandler, OpenerDirector, ProxyHandler, Request, UnknownHandler

from threefold.kernel.errors import Unavailable

T = TypeVar("T")
_HEADERS: Final = {"Content-Type": "application/json", "User-Agent": "threefold"}


class NoAnswer(Unavailable, kind="Unavailable"):
    """The request timed out, or the connection ended after it was sent: the receiver may have carried it out."""


@dataclass(frozen=True, slots=True)
class Response:
    status: int
    body: bytes

    @property
    def accepted(self) -> bool:
        return 200 <= self.status < 300


def webhook_headers(message_id: str, body: bytes, secret: str | None, now: datetime) -> dict[str, str]:
    """The message's id, and with a secret the HMAC-SHA256 of ``SECONDS.BODY``."""
    headers = {"Webhook-Id": message_id}
    if secret is not None:
        seconds = int(now.timestamp())
        mac = hmac.digest(secret.encode(), b"%d.%b" % (seconds, body), "sha256")
        headers["Webhook-Signature"] = f"t={seconds},v1={mac.hex()}"
    return headers


def post(
    url: str,
    body: bytes,
    headers: Mapping[str, str],
    *,
    timeout_s: float,
    read_bytes: int = 0,
    tls: ssl.SSLContext | None = None,
    proxy: bool = True,
) -> Response:
    """Blocks, and follows no redirect, which would turn the request into a GET. Raises Unavailable, NoAnswer.

    ``read_bytes``: how much of the response's body is read. ``proxy``: whether the environment's proxy is used.
    """
    opener = OpenerDirector()
    for handler in (ProxyHandler(None if proxy else {}), HTTPHandler(), HTTPSHandler(context=tls), UnknownHandler()):
        opener.add_handler(handler)
    try:
        with opener.open(_request(url, body, headers), timeout=timeout_s) as response:
            return Response(int(response.status), response.read(read_bytes))
    except (OSError, HTTPException, ValueError) as error:
        cause = error.reason if isinstance(error, URLError) else error
        not_sent = isinstance(error, URLError | ValueError) and not isinstance(cause, TimeoutError)
        reason = str(getattr(cause, "strerror", None) or type(cause).__name__)
        if isinstance(cause, TimeoutError):
            reason = f"no answer within {timeout_s:g} s"
        raise (Unavailable if not_sent else NoAnswer)(reason) from None


def _request(url: str, body: bytes, headers: Mapping[str, str]) -> Request:
    parts = urlsplit(url)
    credentials, _, host = parts.netloc.rpartition("@")
    basic = {"Authorization": f"Basic {b64encode(unquote(credentials).encode()).decode()}"} if credentials else {}
    address = parts._replace(netloc=host).geturl()
    return Request(address, body, {**_HEADERS, **basic, **headers})  # noqa: S310 - only HTTP has a handler


async def in_own_thread(work: Callable[[], T], timeout_s: float) -> T:
    """Run a blocking client. Raises NoAnswer after the timeout, and what ``work`` raises.

    Receivers that hang would exhaust the event loop's pool of threads, and delay the end of the process.
    """
    outcome: Future[T] = Future()
    outcome.set_running_or_notify_cancel()

    def run() -> None:
        try:
            outcome.set_result(work())
        except Exception as error:  # noqa: BLE001 - raised in the caller
            outcome.set_exception(error)

    Thread(target=run, daemon=True).start()
    try:
        async with asyncio.timeout(timeout_s):
            return await asyncio.wrap_future(outcome)
    except TimeoutError:
        raise NoAnswer(f"no answer within {timeout_s:g} s") from None
