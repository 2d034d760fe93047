"""Finds the address that serves a bucket if the configured address redirects. For S3 and compatible stores.

S3 redirects requests for a new bucket with status 307 until its DNS name has propagated. The client library follows the
redirect without a valid signature, so the caller only sees that the other address refuses the request. After a refusal,
this module sends one request without credentials and evaluates the response without following redirects:

- After a temporary redirect (302, 307), the store is opened again at the new address.
- A permanent redirect (301, 308) or another region means that the settings are wrong: the hint gives the correct value.
- If the request was refused because of its time, the date of the response shows how far the clocks differ.
"""

from __future__ import annotations

import asyncio
import ssl
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime
from email.message import Message
from email.utils import parsedate_to_datetime
from http.client import HTTPException
from typing import IO, Final
from urllib.error import HTTPError
from urllib.parse import urljoin, urlsplit
from urllib.request import HTTPRedirectHandler, HTTPSHandler, ProxyHandler, Request, build_opener

from threefold.kernel.clock import SystemClock
from threefold.kernel.errors import BadInput
from threefold.storage.stores import hints
from threefold.storage.stores.address import StoreConfig, asks_through_proxy, endpoint_of, region_of
from threefold.storage.stores.failures import Failure
from threefold.storage.stores.remote import Clients

_TEMPORARY: Final = frozenset({302, 307})
_PERMANENT: Final = frozenset({301, 308})


@dataclass(frozen=True, slots=True)
class RedirectResponse:
    """A response. ``headers``: with lower-case names."""

    status: int
    headers: Mapping[str, str] = field(default_factory=dict)

    @property
    def region(self) -> str:
        return self.headers.get("x-amz-bucket-region", "")

    @property
    def date(self) -> datetime | None:
        try:
            return parsedate_to_datetime(self.headers.get("date", "")).astimezone(UTC)
        except (TypeError, ValueError):
            return None


def target(answer: RedirectResponse, url: str, bucket: str) -> str:
    """The address that a redirect names, without the bucket; "" if it does not lead to an object store."""
    try:
        location = urlsplit(urljoin(url, answer.headers.get("location", "")))
    except ValueError:
        return ""
    if location.netloc.startswith(f"{bucket}."):
        return f"{location.scheme}://{location.netloc.removeprefix(f'{bucket}.')}"
    in_path = location.path == f"/{bucket}" or location.path.startswith(f"/{bucket}/")
    return f"{location.scheme}://{location.netloc}" if in_path else ""


class Redirects:
    """Resolves redirects of one store. ``reopen``: creates the clients for another endpoint and region."""

    def __init__(
        self,
        config: StoreConfig,
        bucket: str,
        trusted: Callable[[StoreConfig], ssl.SSLContext],
        reopen: Callable[[str, str], Clients],
    ) -> None:
        self._config, self._bucket, self._trusted, self._reopen = config, bucket, trusted, reopen

    async def resolve(self, failure: Failure) -> Clients | Failure:
        """Return clients for the correct address, or the failure, if possible with a better explanation."""
        url = f"{endpoint_of(self._config).rstrip('/')}/{self._bucket}/?list-type=2&max-keys=1"
        asked_at = SystemClock().now()
        try:
            async with asyncio.timeout(self._config.log_timeout):
                answer = await asyncio.to_thread(self._send, url)
        except TimeoutError:
            return failure
        if answer is None:
            return failure
        if answer.status in _TEMPORARY | _PERMANENT and "location" in answer.headers:
            return self._follow(answer, failure, url)
        if failure.code == "RequestTimeTooSkewed" and "clock says" not in failure.hint:
            return replace(failure, hint=hints.clocks(asked_at, answer.date))
        if answer.region and answer.region != region_of(self._config):
            return replace(failure, hint=hints.set_region(answer.region))
        return failure

    def _follow(self, answer: RedirectResponse, failure: Failure, url: str) -> Clients | Failure:
        endpoint = target(answer, url, self._bucket)
        if not endpoint:
            return Failure("redirects to an address that is not an object store", answer.status, hint=hints.NO_STORE)
        if answer.status in _TEMPORARY:
            downgrade = url.startswith("https:") and not endpoint.startswith("https:")
            try:
                return failure if downgrade else self._reopen(endpoint, answer.region)
            except BadInput as error:
                return Failure(f"redirects to {endpoint}", answer.status, hint=error.message)
        region = f', region = "{answer.region}"' if answer.region else ""
        return Failure(f"redirects to {endpoint}", answer.status, hint=f'set endpoint = "{endpoint}"{region}')

    def _send(self, url: str) -> RedirectResponse | None:
        """Send a request without credentials, and do not follow redirects."""
        handlers = [_NoRedirects(), HTTPSHandler(context=self._trusted(self._config))]
        if not asks_through_proxy(self._config):
            handlers.append(ProxyHandler({}))
        try:
            with build_opener(*handlers).open(Request(url), timeout=self._config.log_timeout) as answer:  # noqa: S310
                return _answer(answer.status, answer.headers.items())
        except HTTPError as error:
            with error:
                return _answer(error.code, error.headers.items())
        except (OSError, HTTPException, ValueError):
            return None


class _NoRedirects(HTTPRedirectHandler):
    def redirect_request(
        self, _req: Request, _fp: IO[bytes], _code: int, _msg: str, _headers: Message, _newurl: str
    ) -> None:
        """Do not follow the redirect: urllib then raises it as an HTTPError."""


def _answer(status: int, headers: Iterable[tuple[str, str]]) -> RedirectResponse:
    return RedirectResponse(status, {name.lower(): value for name, value in headers})
