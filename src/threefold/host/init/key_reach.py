"""Finds out what an access key can do: whether its store still accepts it, and which other systems it reaches."""

from __future__ import annotations

import asyncio
from dataclasses import replace
from pathlib import PurePosixPath
from typing import Final

from threefold.kernel.clock import SystemClock
from threefold.recover.before.find_systems import search_store
from threefold.storage.quorum.object_keys import FORMAT
from threefold.storage.stores.address import StoreConfig, location_of
from threefold.storage.stores.clients import provider_client
from threefold.storage.stores.failures import failure_of
from threefold.storage.stores.open_store import driver_of
from threefold.storage.stores.sftp.ssh_login import experience_of, login_of
from threefold.storage.stores.store import Unknown

_TIMEOUT_S: Final = 20.0


async def is_accepted(config: StoreConfig) -> bool | Unknown:
    """Ask whether a store accepts its key. This is one attempt, because servers ban an address after a few."""
    if not config.kind.is_bucket:
        experience_of(login_of(config), SystemClock()).has_tried = False  # a person may have changed the key since
        return await driver_of(config.kind).is_accepted(config)

    place = location_of(config)
    client = provider_client(config, place)
    try:
        async with asyncio.timeout(_TIMEOUT_S):
            await client.get_range_async(f"{place.prefix}/{FORMAT}", start=0, length=1)
    except Exception as error:  # noqa: BLE001 - the library has no common class, and `failure_of` reads them all
        failure = failure_of(error)
        if failure.status in {401, 403} and failure.code != "RequestTimeTooSkewed":
            return False
        if not (failure.absent or failure.past_the_end):
            return Unknown(f"{config.name} {failure.reason}")
    return True


def public_key_of(config: StoreConfig) -> str:
    """Return the public half of an SFTP store's key, without a comment; "" for any other login."""
    key = login_of(config).key if config.kind.has_keeper and config.secret_access_key else None
    return " ".join(key.export_public_key().decode().split()[:2]) if key else ""


def identity_of_key(config: StoreConfig) -> str | None:
    """Return what two equal keys have in common. An SSH key's text changes with its comment and its passphrase."""
    return public_key_of(config) or config.secret_access_key


async def other_system(config: StoreConfig) -> str:
    """Return the place of another system that the store's key can see; "" if the search has found none."""
    if not config.kind.is_bucket:
        return await driver_of(config.kind).other_system(config)

    place = location_of(config)
    for parent in PurePosixPath(place.prefix).parents:  # a key may be allowed to list only a part of the bucket
        url = f"{place.scheme}://{PurePosixPath(place.bucket, parent)}"
        for path in (await search_store(replace(config, url=url))).paths:
            if parent / path != PurePosixPath(place.prefix) and path.isprintable():
                return f"{url}/{path}"
    return ""
