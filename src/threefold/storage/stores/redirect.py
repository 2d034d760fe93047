"""Finds the address that serves a bucket if the configured address redirects. For S3 and compatible stores.

S3 redirects requests for a new bucket with status 307 until its DNS name has propagated. The client library follows the
redirect without a valid signature, so the caller only sees that the other address refuses the request. After a refusal,
this module sends one request without credentials and evaluates the response without following redirects:

- After a temporary redirect (302, 307), the store is opened again at the new address.
- A permanent redirect (301, 308) or another region means that the settings are wrong: the hint gives the correct value.
- If the request was refused because of its time, the date of the response shows how far the clocks differ.

Once the store has answered, the request is sent only after a response whose status is itself a redirect.
"""

from __future__ import annotations

import re
import ssl
from collections.abc import Callable
from dataclasses import replace
from typing import Final
from urllib.parse import urljoin, urlsplit

from threefold.kernel.clock import SystemClock
from threefold.kernel.errors import BadInput, Unavailable
from threefold.kernel.network.http_client import HttpRequest, Response, send, send_blocking
from threefold.storage.stores import failures
from threefold.storage.stores.address import StoreConfig, asks_through_proxy, endpoint_of, location_of, region_of
from threefold.storage.stores.failures import RequestFailure
from threefold.storage.stores.remote import Clients
from threefold.storage.stores.store_time import date_of

REGION_NAME: Final = re.compile(r"[a-z0-9-]{1,40}")
_TEMPORARY: Final = frozenset({302, 307})
_PERMANENT: Final = frozenset({301, 308})


def bucket_region(config: StoreConfig) -> str:
    """Ask AWS where a bucket is, and block until it answers. Returns "" if it does not say.

    The response to HeadBucket names the region also without credentials, and at the address of another region.
    """
    url = f"{endpoint_of(config)}/{location_of(config).bucket}"
    try:
        region = _region(send_blocking(HttpRequest("HEAD", url, proxy=asks_through_proxy(config)), config.log_timeout))
    except Unavailable:
        return ""
    return region if REGION_NAME.fullmatch(region) else ""


def target(answer: Response, url: str, bucket: str) -> str:
    """Return the endpoint to which a redirect leads, without the bucket, or "" if that is not an object store."""
    try:
        location = urlsplit(urljoin(url, answer.headers.get("location", "")))
    except ValueError:
        return ""
    if location.netloc.startswith(f"{bucket}."):
        return f"{location.scheme}://{location.netloc.removeprefix(f'{bucket}.')}"
    in_path = location.path == f"/{bucket}" or location.path.startswith(f"/{bucket}/")
    return f"{location.scheme}://{location.netloc}" if in_path else ""


class Redirects:
    """Finds out where the bucket of one store is served, after a request that may have been redirected.

    ``reopen`` creates the clients for another endpoint and region.
    """

    def __init__(
        self,
        config: StoreConfig,
        bucket: str,
        trusted: Callable[[StoreConfig], ssl.SSLContext],
        reopen: Callable[[str, str], Clients],
    ) -> None:
        self._config, self._bucket, self._trusted, self._reopen = config, bucket, trusted, reopen

    async def resolve(self, failure: RequestFailure) -> Clients | RequestFailure:
        """Find out whether ``failure`` was caused by a redirect, by sending one request without credentials.

        Returns clients for the bucket's real address, or else the failure, if possible with a better explanation.
        """
        url = f"{endpoint_of(self._config).rstrip('/')}/{self._bucket}/?list-type=2&max-keys=1"
        request = HttpRequest("GET", url, tls=self._trusted(self._config), proxy=asks_through_proxy(self._config))
        asked_at = SystemClock().now()
        try:
            answer = await send(request, self._config.log_timeout)
        except Unavailable:
            return failure
        if answer.status in _TEMPORARY | _PERMANENT and "location" in answer.headers:
            return self._follow(answer, failure, url)
        if failure.hint == failures.CLOCKS_DIFFER:
            return replace(failure, hint=failures.hint_for_clocks(asked_at, date_of(answer)))
        if _region(answer) and _region(answer) != region_of(self._config):
            return replace(failure, hint=failures.hint_for_region(_region(answer)))
        return failure

    def _follow(self, answer: Response, failure: RequestFailure, url: str) -> Clients | RequestFailure:
        """Return clients for the target of a temporary redirect, or else a failure that explains the redirect.

        A redirect from HTTPS to HTTP is not followed.
        """
        endpoint = target(answer, url, self._bucket)
        if not endpoint:
            return RequestFailure(
                "redirects to an address that is not an object store", answer.status, hint=failures.NO_STORE
            )
        if answer.status in _TEMPORARY:
            downgrade = url.startswith("https:") and not endpoint.startswith("https:")
            try:
                return failure if downgrade else self._reopen(endpoint, _region(answer))
            except BadInput as error:
                return RequestFailure(f"redirects to {endpoint}", answer.status, hint=error.message)
        region = f', region = "{_region(answer)}"' if _region(answer) else ""
        return RequestFailure(f"redirects to {endpoint}", answer.status, hint=f'set endpoint = "{endpoint}"{region}')


def _region(answer: Response) -> str:
    """Return the bucket's region as the response's header names it, or "" without that header."""
    return answer.headers.get("x-amz-bucket-region", "")
