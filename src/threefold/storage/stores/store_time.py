"""Compares this machine's clock with those of the stores: a bucket's Date header, and the status of threefold-sftp.

The request to a bucket has no signature, so it is also answered while all others are refused for their date.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from datetime import UTC, datetime
from email.utils import parsedate_to_datetime

from threefold.kernel.clock import Clock
from threefold.kernel.errors import ThreefoldError
from threefold.kernel.network.http_client import HttpRequest, Response, send
from threefold.storage.stores.address import StoreConfig, asks_through_proxy, endpoint_of
from threefold.storage.stores.clients import trusted


async def seconds_ahead(configs: Sequence[StoreConfig], clock: Clock) -> dict[str, float]:
    """Return by how much ``clock`` is ahead of each store that tells its time. Negative means behind."""
    answers = await asyncio.gather(*(_seconds_ahead_of(each, clock) for each in configs))
    return {config.name: seconds for config, seconds in zip(configs, answers, strict=True) if seconds is not None}


def date_of(answer: Response) -> datetime | None:
    """Return the store's time from the response's Date header, or None if it is missing or invalid."""
    try:
        return parsedate_to_datetime(answer.headers.get("date", "")).astimezone(UTC)
    except (TypeError, ValueError):
        return None


async def _seconds_ahead_of(config: StoreConfig, clock: Clock) -> float | None:
    """Ask one store for its time, and return the difference, or None if it gives none."""
    if config.secret_access_key == "":  # a store whose key was not given gets no request
        return None
    if config.kind.has_keeper:
        from threefold.storage.stores.sftp.kept import seconds_ahead_of_server  # noqa: PLC0415 - SSH is slow to import

        return await seconds_ahead_of_server(config, clock)
    url = _address_of(config)
    if not url:
        return None
    try:
        tls = trusted(config) if url.startswith("https:") else None
        answer = await send(HttpRequest("GET", url, tls=tls, proxy=asks_through_proxy(config)), config.log_timeout)
    except ThreefoldError:
        return None
    theirs = date_of(answer)
    return None if theirs is None else (clock.now() - theirs).total_seconds()


def _address_of(config: StoreConfig) -> str:
    """Return the URL of a bucket's server. It is "" for any other store, and if the settings lack the account in it."""
    lacks_account = config.kind.has_account and not (config.endpoint or config.access_key_id)
    return endpoint_of(config).rstrip("/") + "/" if config.kind.is_bucket and not lacks_account else ""
