"""Reads the times of snapshots, scrubs and drills from the stores. Each read needs two answers, or is unknown."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from datetime import UTC, datetime
from math import inf
from typing import Final

from threefold.features.drill.reports.drill_schedule import DrillHistory
from threefold.features.drill.reports.stored_reports import StoredReports
from threefold.health.facts.store_access import StoreAccess
from threefold.kernel.majority import QUORUM
from threefold.storage.quorum.upgrade_notice import UpgradeNotice, find_notice
from threefold.storage.stores.beacons import read_beacon
from threefold.storage.stores.fan_out import answers_before_deadline
from threefold.storage.stores.store import ObjectStore, Unknown, list_pages
from threefold.storage.traffic import request_counts
from threefold.storage.vault.chunk_store import Vault
from threefold.storage.vault.manifest import PREFIX as SNAPSHOTS
from threefold.storage.vault.manifest import Summary
from threefold.upkeep.scrub import scrub_record

MAX_CLOCK_ERROR_S: Final = 86400.0
NEVER: Final = -inf  # as a Unix time
_TIMEOUT_S: Final = 5.0


@dataclass(frozen=True, slots=True)
class Snapshots:
    """The stored snapshots, as the monitoring last read them.

    ``keys`` names the manifests that were read. ``times`` holds the Unix time of each readable snapshot.
    """

    keys: frozenset[str] | None
    times: tuple[float, ...]
    summaries: tuple[Summary, ...] = ()

    def newest(self, now: float) -> float:
        """Return the time of the newest snapshot. One with a date in the future must not hide that none follows."""
        plausible = [each for each in self.times if each <= now + MAX_CLOCK_ERROR_S]
        return max(plausible or self.times, default=NEVER)


@dataclass(frozen=True, slots=True)
class Drills:
    """The evidence that a recovery works: the drills, and the last real recovery.

    ``recovered`` is the Unix time at which `threefold recover --start` last succeeded.
    """

    history: DrillHistory
    recovered: float

    @property
    def proven(self) -> float:
        """The Unix time of the newest passed drill or recovery."""
        return max(self.recovered, self.history.passed.began.timestamp() if self.history.passed else NEVER)

    @property
    def proven_at(self) -> datetime | None:
        return None if self.proven == NEVER else datetime.fromtimestamp(self.proven, UTC)


async def read_snapshots(access: StoreAccess, before: Snapshots | None) -> Snapshots | None:
    """Reads the manifests only if the listing differs from ``before``. Raises Unavailable."""
    answers = await answers_before_deadline(access.stores, _list_manifests, _TIMEOUT_S)
    listings = {name: keys for name, keys in answers.items() if keys is not None}
    if len(listings) < QUORUM:
        return None
    keys = frozenset[str]().union(*listings.values())
    if not keys:
        return Snapshots(keys, ())
    if before is not None and before.keys == keys:
        return before
    found = await Vault({name: access.stores[name] for name in listings}, access.keyring, access.clock).catalogue()
    complete = not found.damaged and not found.notes
    times = tuple(each.stopped.timestamp() for each in found.summaries)
    return Snapshots(keys if complete else None, times, found.summaries)


async def _list_manifests(store: ObjectStore) -> set[str] | None:
    keys: set[str] = set()
    async for page in list_pages(store, SNAPSHOTS):
        if isinstance(page, Unknown):
            return None
        keys.update(each.key for each in page.objects)
    return keys


async def read_scrub_time(access: StoreAccess) -> float | None:
    """When the newest complete scrub began. Earlier versions of Threefold wrote only the record of the current one."""

    def of_complete(body: bytes) -> list[str]:
        return [scrub_record.decode_complete(body, access.keyring)]

    def of_current(body: bytes) -> list[str]:
        record = scrub_record.decode(body, access.keyring)
        return [record.started] if record.is_complete else []

    time = await _newest_time(access, scrub_record.COMPLETE_KEY, of_complete)
    return await _newest_time(access, scrub_record.KEY, of_current) if time == NEVER else time


async def read_drills(access: StoreAccess) -> Drills | None:
    """Read the history of the drills and the time of the last recovery from the stores.

    Returns None if that time is unknown. Raises Unavailable.
    """

    def times(body: bytes) -> list[str]:
        return [each.at for each in request_counts.decode(body, "recover", access.keyring).recovered]

    recovered = await _newest_time(access, request_counts.key_of("recover"), times)
    if recovered is None:
        return None
    return Drills(await StoredReports(access.stores, access.keyring, access.clock).history(), recovered)


async def read_upgrade(access: StoreAccess) -> UpgradeNotice | None:
    notice, certain = await find_notice(access.stores, access.keyring)
    return notice if certain else None


async def _newest_time(access: StoreAccess, key: str, times: Callable[[bytes], list[str]]) -> float | None:
    """A record under a retired master key counts as absent: it would otherwise stay unknown, and never be overdue."""
    copies = await read_beacon(access.stores, key, times, _TIMEOUT_S)
    if len(copies.by_store) + copies.absent + len(copies.unknown_keys) < QUORUM:
        return None
    found = (datetime.fromisoformat(at).timestamp() for copy in copies.by_store.values() for at in copy)
    return max(found, default=NEVER)
