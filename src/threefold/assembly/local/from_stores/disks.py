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

from threefold.assembly.bootstrap.find_systems import NAME, has_system, listed, search_store
from threefold.assembly.local.from_stores.given import GivenStore
from threefold.kernel.clock import Clock
from threefold.kernel.errors import BadInput, Unavailable
from threefold.kernel.sigv4 import Signer

_TIMEOUT_S: Final = 30.0


async def located(given: GivenStore, name: str | None, clock: Clock) -> GivenStore:
    """Give a served disk the url under which it has the system ``name``, or any system. Raises ThreefoldError."""
    if given.store.folder is None or given.lacks_key or (name and await has_system(given.config(), name) is True):
        return given
    buckets = [f"s3://{each}" for each in await asyncio.to_thread(_buckets, given, clock.now())]
    systems = [
        f"{bucket}/{path}".rpartition("/")[::2]
        for bucket in buckets
        for path in (await search_store(replace(given.config(), url=bucket))).paths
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


def _buckets(given: GivenStore, now: datetime) -> list[str]:
    """Ask the server that `serving_disks` has started on this machine. Raises Unavailable."""
    host = (given.store.endpoint or "").removeprefix("http://")
    signer = Signer(host, "us-east-1", given.key_id or "", given.secret or "")
    try:
        with closing(http.client.HTTPConnection(host, timeout=_TIMEOUT_S)) as connection:
            connection.request("GET", "/", headers=signer.sign("GET", "/", "", {}, hashlib.sha256().hexdigest(), now))
            return re.findall(r"<Name>([^<]+)</Name>", connection.getresponse().read().decode())
    except (OSError, http.client.HTTPException) as error:
        raise Unavailable(f"cannot list the buckets in {given.address}: {error}", hint="run it again") from None
