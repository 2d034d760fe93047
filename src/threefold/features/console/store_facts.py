"""Reads what the page of the stores and the previews of a scrub and a repair show. A silent store is left out."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager
from dataclasses import dataclass, field, replace
from datetime import datetime
from typing import Final

from threefold.features.console.console_visit import Visit
from threefold.features.cost.measurements import bandwidth
from threefold.kernel.errors import Unavailable
from threefold.kernel.majority import QUORUM
from threefold.protect.components import Components
from threefold.storage.quorum.driver import Driver
from threefold.storage.quorum.store_status import read_store_statuses
from threefold.storage.stores.store import Unknown
from threefold.storage.traffic.traffic_recorder import read_traffic
from threefold.upkeep.prune.merged_listing import union
from threefold.upkeep.prune.renew import MANIFESTS
from threefold.upkeep.scrub.inventory import StoreStatus, take_inventory
from threefold.upkeep.scrub.scrub_record import ScrubRecord, read_record

_ANSWER_TIMEOUT_S: Final = 5.0
_MAX_AGE_S: Final = 60.0  # a listing takes a request for every 1000 objects


@dataclass(frozen=True, slots=True)
class StoredContents:
    """What the stores held at one moment, and the record of the last scrub.

    ``stores`` holds the members that were listed completely, and ``silent`` the reason for each other member.
    ``bytes_s`` is the measured throughput of one connection, or 0 if there is none.
    """

    at: datetime
    stores: Mapping[str, StoreStatus]
    silent: Mapping[str, str]
    scrub: ScrubRecord
    bytes_s: float


@dataclass(slots=True)
class _LastContents:
    contents: StoredContents | None = None
    expires: float = 0.0
    lock: asyncio.Lock = field(default_factory=asyncio.Lock)


@asynccontextmanager
async def answering(visit: Visit) -> AsyncIterator[tuple[Components, Mapping[str, str]]]:
    """The members that answer, and the reason for each silent one. Raises Unavailable if fewer than two answer."""
    async with visit.system.parts() as parts:
        driver = Driver(parts.stores, parts.clock)
        silent = (await driver.run(read_store_statuses(tuple(parts.stores)), timeout_s=_ANSWER_TIMEOUT_S)).silent
        stores = {name: store for name, store in parts.stores.items() if name not in silent}
        if len(stores) < QUORUM:
            raise Unavailable(f"no answer from {' and '.join(silent)}", hint="two stores are needed; bring them back")
        yield replace(parts, stores=stores), silent


async def contents_of(visit: Visit) -> StoredContents:
    """A recent listing is used again, unless a scrub or repair has run since, or other stores answer."""
    last = visit.console.kept(_LastContents, visit.system_name, _LastContents)
    async with answering(visit) as (parts, silent), last.lock:
        record, known = await read_record(parts.stores, parts.keyring), last.contents
        is_recent = parts.clock.monotonic() < last.expires
        if known and is_recent and known.scrub == record and known.stores.keys() == parts.stores.keys():
            return known
        last.contents = await _read_contents(parts, silent)
        last.expires = parts.clock.monotonic() + _MAX_AGE_S
        return last.contents


async def _read_contents(parts: Components, silent: Mapping[str, str]) -> StoredContents:
    at = parts.clock.now()
    inventory = await take_inventory(parts.stores, parts.keyring, parts.clock, parts.health)
    traffic = await read_traffic(parts.stores, parts.keyring)
    listed = {each.name: each for each in inventory.stores if not each.trouble}
    troubles = {each.name: each.trouble for each in inventory.stores if each.trouble}
    return StoredContents(at, listed, {**silent, **troubles}, inventory.scrub, bandwidth(traffic.values()))


async def newest_locks(parts: Components) -> dict[str, datetime | None] | None:
    """When the lock of the newest snapshot's manifest ends on each store; None for a store that has no lock on it.

    A store without a definite answer is left out. Returns None if there is no snapshot. Raises Unavailable.
    """
    silent: dict[str, str] = {}
    manifests = [seen async for seen in union(parts.stores, MANIFESTS, parts.clock, silent)]
    if len(parts.stores) - len(silent) < QUORUM:
        raise Unavailable(f"cannot list the snapshots on {' and '.join(silent)}", hint="reload the page")
    if not manifests:
        return None
    newest, now = manifests[-1], parts.clock.now()
    ends: dict[str, datetime | None] = {}
    for name in parts.stores.keys() - silent.keys():
        is_asked = name in newest.sizes and name in parts.settings.locked_stores
        end = await parts.stores[name].locked_until(newest.key) if is_asked else None
        if not isinstance(end, Unknown):
            ends[name] = end if end and end > now else None
    return ends
