"""Sends one POST request to an untrusted receiver.

The sender resolves the host name, checks the address and connects to that address. This prevents DNS rebinding, where a
second lookup returns a private address. It follows no redirects, reads only the response header and a short excerpt of
the body, and limits the total time.
"""

from __future__ import annotations

import asyncio
import socket
import ssl
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Final
from urllib.parse import urlsplit

from threefold.kernel.network.http_client import HttpRequest, NoAnswer, NotSent, RequestFault, ResponseReading, send
from threefold.kernel.network.resolver import resolve
from threefold_crm.exchange import webhook_rules
from threefold_crm.model.errors import Invalid

TIMEOUT_S: Final = 10.0
_EXCERPT_BYTES: Final = 200


@dataclass(frozen=True, slots=True)
class WebhookResponse:
    """The result of an attempt. ``status`` 0: there was no response, and ``error`` has the reason."""

    status: int
    error: str = ""

    @property
    def taken(self) -> bool:
        return 200 <= self.status < 300


class WebhookClient:
    """Sends webhook requests. ``private``: allow addresses in private networks, and plain HTTP."""

    def __init__(self, *, private: bool = False, timeout: float = TIMEOUT_S, tls: ssl.SSLContext | None = None) -> None:
        self.private = private
        self._timeout = timeout
        self._tls = tls or ssl.create_default_context()

    async def post(self, url: str, body: bytes, headers: Mapping[str, str]) -> WebhookResponse:
        """Errors of the receiver and the network are returned in the `WebhookResponse` and never raised."""
        silence = f"no response within {self._timeout:.0f} s"
        try:
            webhook_rules.check_url(url, private=self.private)
            async with asyncio.timeout(self._timeout):
                return await self._post(url, body, headers)
        except TimeoutError:
            reason = silence
        except Invalid as error:
            reason = error.message
        except NoAnswer as error:
            reason = silence if error.fault is RequestFault.TIMEOUT else error.message
        except NotSent as error:
            reason = f"cannot connect: {error.message}"
            if isinstance(error.cause, ssl.SSLError):
                reason = f"TLS error: {error.cause.reason or 'the handshake failed'}"
        except OSError as error:
            reason = f"cannot connect: {error.strerror}"
        return WebhookResponse(0, reason)

    async def _post(self, url: str, body: bytes, headers: Mapping[str, str]) -> WebhookResponse:
        address = await self._address(urlsplit(url).hostname or "")
        request = HttpRequest(
            "POST", url, headers, body, _EXCERPT_BYTES, ResponseReading.EXCERPT, self._tls, address=address
        )
        response = await send(request, self._timeout)
        if response.accepted:
            return WebhookResponse(response.status)
        if 300 <= response.status < 400:
            return WebhookResponse(response.status, "redirects are not followed; configure the target URL")
        excerpt = "".join(filter(str.isprintable, response.body.decode("utf-8", "replace")))
        return WebhookResponse(response.status, f"status {response.status}{f': {excerpt}' if excerpt else ''}")

    async def _address(self, host: str) -> str:
        """Resolve the host name. Raises Invalid if any of its addresses is not public, because it may be an attack."""
        addresses = [str(each[4][0]) for each in await resolve(host, None, type=socket.SOCK_STREAM)]
        if not self.private and not all(map(webhook_rules.is_public_address, addresses)):
            raise Invalid("the address is in a private network", hint="the settings can allow private addresses")
        return addresses[0]
