"""Finds the bucket and the prefix on the disk of a storage server, because a folder as ``--store`` names neither."""

from __future__ import annotations

import asyncio
import hashlib
import http.client
import re
from contextlib import closing
from dataclasses import replace
from datetime import datetime
from typing import Final

from threefold.host.init.from_stores.given import GivenStore
from threefold.kernel.clock import Clock
from threefold.kernel.errors import BadInput, Unavailable
from threefold.kernel.protocols.sigv4 import Signer
from threefold.recover.before.find_systems import NAME, has_system, listed, search_store

_TIMEOUT_S: Final = 30.0
_AGAIN: Final = "run the command again, or leave that folder out"


async def located(given: GivenStore, name: str | None, clock: Clock) -> GivenStore:
    """Give a served disk the url under which it has the system ``name``, or any system. Raises ThreefoldError."""
    if given.store.folder is None or given.lacks_key or (name and await has_system(given.config(), name) is True):
        return given
    buckets = [f"s3://{each}" for each in await asyncio.to_thread(_buckets, given, clock.now())]
    systems = [
        f"{bucket}/{path}".rpartition("/")[::2]
        for bucket in buckets
        for path in await _paths(given, bucket)
        if path.isprintable() and NAME.fullmatch(path.rpartition("/")[2])
    ]
    systems = [(url, system) for url, system in systems if system == name] or systems
    urls = sorted({url for url, _ in systems})
    if len(urls) > 1:
        raise BadInput(
            f"{given.address} has {listed([f'{system} under {url}' for url, system in systems])}",
            hint="choose one with --name; or run `threefold storage serve` on that folder, and give its URL: "
            f"{urls[0]}?endpoint=http://HOST:PORT",
        )
    return given.changed(url=next(iter(urls or buckets), given.store.url))


async def _paths(given: GivenStore, bucket: str) -> list[str]:
    """List the paths of a bucket's systems. Raises Unavailable if the search was incomplete, and has found none."""
    found = await search_store(replace(given.config(), url=bucket))
    if found.trouble and not found.paths:
        raise Unavailable(f"cannot search {given.address}: {found.trouble.reason}", hint=_AGAIN)
    return found.paths


def _buckets(given: GivenStore, now: datetime) -> list[str]:
    """Ask the server that `serving_disks` has started on this machine. Raises Unavailable."""
    host = (given.store.endpoint or "").removeprefix("http://")
    signer = Signer(host, "us-east-1", given.key_id or "", given.secret or "")
    try:
        with closing(http.client.HTTPConnection(host, timeout=_TIMEOUT_S)) as connection:
            connection.request("GET", "/", headers=signer.sign("GET", "/", "", {}, hashlib.sha256().hexdigest(), now))
            response = connection.getresponse()
            if response.status == http.client.OK:
                return re.findall(r"<Name>([^<]+)</Name>", response.read().decode())
            reason = f"its server answered {response.status}"
    except (OSError, http.client.HTTPException) as error:
        reason = str(error)
    raise Unavailable(f"cannot list the buckets in {given.address}: {reason}", hint=_AGAIN)
