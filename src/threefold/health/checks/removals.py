"""Finds removals in the stores that no Threefold has made, while they happen. Only the leader runs this check.

A store that keeps knows each removal, so a disk that was set back or replaced shows none. attack_traces.py says which
removals a trim or a prune explains. A repair removes only damaged copies, so a removed copy must also be intact.

A rented server counts its removals, and is listed when that count changes. A bucket charges for listings. It is listed
when any store has lost data, and otherwise rarely. Stores that keep nothing cannot tell how they were emptied, so only
the second one within a day raises the suspicion.
"""

from __future__ import annotations

import asyncio
from collections.abc import Collection, Sequence
from contextlib import AsyncExitStack, suppress
from dataclasses import dataclass, replace
from datetime import datetime, timedelta
from math import inf
from typing import TYPE_CHECKING, Final

from threefold.health.checks.attack import last_leader
from threefold.health.checks.context import Context
from threefold.kernel.errors import Damaged, ThreefoldError
from threefold.kernel.output.finding import Finding, Severity
from threefold.protect.applications.acceptance import accepts
from threefold.protect.reports.check_results import HOUR_S
from threefold.protect.reports.leader_beacon import LeaderStatus
from threefold.protect.reports.suspected_attack import (
    IN_STORES,
    REMOVALS_CHECK,
    of_emptied,
    of_removals,
    period_of,
    stores_of,
)
from threefold.recover.attack.attack_traces import AttackEvidence, prune_periods, unexplained_changes
from threefold.recover.attack.unhide.signs import LAST_RUN
from threefold.settings.opened_stores import config_of
from threefold.storage.quorum import object_keys
from threefold.storage.quorum.objects import Codec, claimed_log
from threefold.storage.stores.address import StoreConfig
from threefold.storage.stores.bucket_versions import BucketVersions
from threefold.storage.stores.object_version import History, ObjectVersion
from threefold.storage.vault.delete_intents import is_intent
from threefold.storage.verification import verify_object

if TYPE_CHECKING:
    from threefold.storage.stores.sftp.kept import KeptVersions

_FOLDERS: Final = ("epochs/", "keys/", "snapshots/", "packs/", "wal/", "files/")
_LOOK_BACK: Final = timedelta(days=3)  # at a start, for the removals while no leader ran
_OVERLAP: Final = timedelta(minutes=10)  # of two listings: a bucket's clock may differ from this machine's
_ONE_AFTER_ANOTHER: Final = timedelta(days=1)
_BUCKET_INTERVAL_S: Final = HOUR_S
_IDLE_BUCKET_INTERVAL_S: Final = 6 * HOUR_S
_VERSIONS_PER_S: Final = 500  # a long listing is followed by a pause, which limits the use of the line
_MAX_PAUSE_S: Final = 120.0
_TIMEOUT_S: Final = 50.0
_MAX_VERIFIED: Final = 3


@dataclass(slots=True)
class _Listing:
    """The last listing of a store. ``sign`` changes when another one is needed. ``store_time`` is by its clock."""

    sign: object = None
    store_time: datetime | None = None
    at: float = -inf
    pause_s: float = 0.0


async def check_removals(context: Context, listings: dict[str, _Listing]) -> list[Finding]:
    """Look for new removals, and repeat the earlier findings. ``listings`` is kept from one run to the next."""
    return await _RemovalSearch(context, listings).check()


class _RemovalSearch:
    """One run of the check."""

    def __init__(self, context: Context, listings: dict[str, _Listing]) -> None:
        self._context = context
        self._clock = context.parts.clock
        self._listings = listings

    async def check(self) -> list[Finding]:
        """Return a finding for each store with such removals. An accepted one stays while a start would find it."""
        context = self._context
        status = context.own_status()
        if status is None:  # `threefold check` repeats what the leader has found
            leader = await last_leader(context)
            return list(leader.checks.get(REMOVALS_CHECK, ())) if leader else []
        found = {stores_of(each): replace(each, at_once=True) for each in context.feed.checks.get(REMOVALS_CHECK, ())}
        keeping = {each.store for each in context.feed.keeping if each.keeps or each.expires is not None}
        answering = {each.name for each in status.stores if each.state != "silent"}
        stores = [each for each in context.present_settings.store if each.name in keeping & answering]
        configs = [config_of(context.present_settings, each) for each in stores]

        async def look_at(config: StoreConfig) -> None:
            known = found.get(config.name)
            with suppress(ThreefoldError, TimeoutError):  # the next run asks again
                async with asyncio.timeout(_TIMEOUT_S):
                    times = await self._removal_times(config, configs, status, known)
                if times:
                    first = period_of(known)[0] if known and not self._is_accepted(known) else min(times)
                    found[config.name] = of_removals(config.name, first, max(times))

        await asyncio.gather(*map(look_at, configs))
        if emptied := self._emptied(keeping):
            found[stores_of(emptied)] = emptied
        if not context.feed.keeping:  # an open alert must outlast the wait for the first probe
            return [*found.values(), Finding(IN_STORES, Severity.UNKNOWN, "")]
        expired = self._clock.now() - 2 * _LOOK_BACK
        return [each for each in found.values() if not self._is_accepted(each) or period_of(each)[1] > expired]

    def _is_accepted(self, finding: Finding) -> bool:
        return accepts(self._context.accepted(), finding)

    def _emptied(self, keeping: Collection[str]) -> Finding | None:
        """Report stores that keep nothing, if one was emptied soon after another one was refilled."""
        since = self._clock.now() - _ONE_AFTER_ANOTHER
        emptied = self._context.feed.emptied
        recent = {name: each for name, each in emptied.items() if name not in keeping and each.at > since}
        if len({each.epoch for each in recent.values()}) < 2:
            return None
        times = [each.at for each in recent.values()]
        emptied.clear()
        return of_emptied(sorted(recent), min(times), max(times))

    async def _removal_times(
        self, config: StoreConfig, keeping: Sequence[StoreConfig], status: LeaderStatus, known: Finding | None
    ) -> list[datetime]:
        """List a store if that is due, and return the times of the unexplained removals after the ``known`` ones."""
        last = self._listings.setdefault(config.name, _Listing())
        elapsed_s = self._clock.monotonic() - last.at
        if elapsed_s < last.pause_s:
            return []
        async with AsyncExitStack() as stack:
            sign, now = await self._sign(config, status, stack)
            interval_s = _IDLE_BUCKET_INTERVAL_S if status.idle_s else _BUCKET_INTERVAL_S
            if sign == last.sign and (config.kind.has_keeper or elapsed_s < interval_s):
                return []
            since = min(now, last.store_time or now - _LOOK_BACK) - _OVERLAP
            since = max(since, period_of(known)[1]) if known else since
            versions = self._versions(config, stack)
            histories = await self._histories(versions, since)
            removed = await self._unexplained(versions, histories, [self._versions(each, stack) for each in keeping])
            last.store_time = now
            last.at = self._clock.monotonic()
            last.pause_s = min(len(histories) / _VERSIONS_PER_S, _MAX_PAUSE_S)
            is_attack = await self._has_intact(versions, [each[0] for each in removed])
            last.sign = sign
        return [each[1].at for each in removed] if is_attack else []

    async def _sign(self, config: StoreConfig, status: LeaderStatus, stack: AsyncExitStack) -> tuple[object, datetime]:
        """Return a value that changes when a store may have new removals, and the store's time."""
        if config.kind.has_keeper:
            # A server also counts the kept bytes of the folder that it is asked about. It keeps no probes.
            server = await self._server(replace(config, url=f"{config.url.rstrip('/')}/probe"), stack).status()
            return server.removals, server.now
        lost = [each.name for each in status.stores if each.state in {"lost", "not voting"}]
        suspicions = [each.id for each in self._context.feed.checks.get(REMOVALS_CHECK, ())]
        return (status.epoch, lost, status.set_back, suspicions), self._clock.now()

    def _server(self, config: StoreConfig, stack: AsyncExitStack) -> KeptVersions:
        from threefold.storage.stores.sftp.kept import KeptVersions  # noqa: PLC0415 (asyncssh is slow to import)

        server = KeptVersions(config, self._clock)
        stack.push_async_callback(server.close)
        return server

    def _versions(self, config: StoreConfig, stack: AsyncExitStack) -> BucketVersions | KeptVersions:
        return self._server(config, stack) if config.kind.has_keeper else BucketVersions(config, retries=False)

    async def _histories(self, versions: BucketVersions | KeptVersions, since: datetime) -> list[History]:
        """List the needed objects, each from the version that it had at ``since``. A trim may run meanwhile."""
        feed = self._context.feed
        listings = [await _listed(versions, folder, since) for folder in _FOLDERS]
        entries = await _listed(versions, f"{object_keys.LOG}/", since, after=feed.last_covered)
        listings.append([each for each in entries if each[0].key > feed.last_covered])
        return [_from(history, since) for listing in listings for history in listing]

    async def _unexplained(
        self,
        versions: BucketVersions | KeptVersions,
        histories: Sequence[History],
        keeping: Sequence[BucketVersions | KeptVersions],
    ) -> list[History]:
        """Return the histories that begin with a removal which no prune on any machine has announced."""
        if all(len(each) == 1 for each in histories):
            return []
        own = AttackEvidence(versions.name, histories)
        if isinstance(versions, BucketVersions):
            own = replace(own, settled=max((each.at for each in await versions.history(LAST_RUN)), default=None))
        prunes = await _prunes(versions)
        if not await self._outside(own, prunes):
            return []
        for other in keeping:  # a full store takes no delete intent
            with suppress(ThreefoldError):
                prunes += await _prunes(other) if other.name != versions.name else []
        return await self._outside(own, prunes)

    async def _outside(self, own: AttackEvidence, prunes: Sequence[tuple[datetime, datetime]]) -> list[History]:
        """Apply the rules of attack_traces.py. One manifest among several counts too, if both other stores have it."""
        found = [history for history, _ in unexplained_changes(own, prunes)]
        others = [store for name, store in self._context.parts.stores.items() if name != own.store]
        for history in own.histories if not found else ():
            key = history[0].key
            if key.startswith("snapshots/") and any(unexplained_changes(replace(own, histories=[history]), prunes)):
                copies = await asyncio.gather(*(store.read(key, length=1) for store in others))
                if all(isinstance(each, bytes) for each in copies):
                    found.append(history)
        return found

    async def _has_intact(self, versions: BucketVersions | KeptVersions, removed: Sequence[ObjectVersion]) -> bool:
        """Decide whether one of the smallest removed copies is intact, and so was not removed by a repair."""
        keyring = self._context.parts.keyring
        for version in sorted(removed, key=lambda each: each.size)[:_MAX_VERIFIED]:
            body = await versions.read(version)
            with suppress(Damaged):
                is_of_log = version.key.startswith((f"{object_keys.LOG}/", f"{object_keys.WAL}/"))
                codec = Codec(keyring, claimed_log(body) if is_of_log else 0)
                await asyncio.to_thread(verify_object, version.key, body, keyring, codec)
                return True
        return False


async def _listed(
    versions: BucketVersions | KeptVersions, folder: str, removed_after: datetime | None, *, after: str = ""
) -> list[History]:
    """List the keys below a folder that follow ``after``. A bucket also lists what was removed earlier."""
    if isinstance(versions, BucketVersions):
        return [each async for each in versions.walk(folder, after=after)]
    return await versions.histories(folder, after=after, removed_after=removed_after)


async def _prunes(versions: BucketVersions | KeptVersions) -> list[tuple[datetime, datetime]]:
    """Return the periods in which a store had a delete intent."""
    intents = [each for each in await _listed(versions, "prune/", None) if is_intent(each[0].key)]
    return prune_periods([AttackEvidence(versions.name, intents)])


def _from(history: History, since: datetime) -> History:
    """Cut a history so that its first change is the first removal or overwrite after ``since``."""
    for place, version in enumerate(history[:-1]):
        if not version.is_marker and history[place + 1].at > since:
            return history[place:]
    return history[-1:]
