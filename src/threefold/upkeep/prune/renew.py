"""Renews retention locks of needed objects well before the locks end.

An object is locked for one ``period`` when it is created. It must stay locked as long as a recovery point needs it.
Each pass finds the needed objects (reachability.py, as prune does) and extends every lock that has less than half a
period left. Passes are much more frequent than that, so a needed object is always locked for at least another third of
the period. If the DRaaS server stops running, there is that much time to notice. Locks of unneeded objects expire, and
prune deletes the objects.

If the needed objects cannot be determined, for example because the log is unreadable or its entries were deleted, all
objects count as needed. Manifests first seen less than `_SETTLED` ago are skipped: their snapshot may still be
withdrawn (vault/delete_intents.py), and `threefold snapshot` locks its own objects once the snapshot is final.

The journal of the application's files is locked too, because its entries hold the content of small files.

Documents stay locked, except those that their writer removes: earlier working copies and links of the plan, and the
timeline entries of incidents, which are filed in the CRM. These keep the lock of their creation until it ends.
"""

from __future__ import annotations

import asyncio
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, field
from datetime import datetime, timedelta
from typing import Final

from threefold.kernel.clock import Clock
from threefold.kernel.crypto.keys import Keyring
from threefold.kernel.errors import ThreefoldError
from threefold.kernel.output.progress import NoProgress, Progress
from threefold.kernel.report import Report
from threefold.storage.keys.wrapped import copies
from threefold.storage.kinds import Care, prefixes_with
from threefold.storage.quorum.object_keys import DOCUMENTS
from threefold.storage.stores.store import ObjectStore, Unknown
from threefold.storage.vault.chunk_store import Vault
from threefold.storage.vault.manifest import snapshot_key
from threefold.storage.vault.retention import RetentionPolicy
from threefold.upkeep.prune.merged_listing import union
from threefold.upkeep.prune.surveyor import Surveyor

MANIFESTS: Final = "snapshots"
_REPLACED_DOCUMENTS: Final = (f"{DOCUMENTS}/plans/current-", f"{DOCUMENTS}/plans/link-")  # the last of each is needed
_TEMPORARY_DOCUMENTS: Final = f"{DOCUMENTS}/incidents/entry-"
_MAX_CONCURRENT_PACKS: Final = 8
_SETTLED: Final = timedelta(hours=1)
_OLD: Final = timedelta(days=1)  # a snapshot this old is no longer withdrawn: a new process locks it in its first pass
_MIN_PASSES: Final = 8  # in one period
_MAX_PASS_INTERVAL_S: Final = 3600.0


@dataclass(slots=True)
class RenewalResult:
    """The result of one pass that extends retention locks.

    ``locked`` counts for each store the needed objects with a sufficient lock, and ``longer`` those of them whose lock
    this pass extended.
    """

    until: datetime
    locked: dict[str, int] = field(default_factory=dict)
    longer: dict[str, int] = field(default_factory=dict)
    failed: dict[str, list[str]] = field(default_factory=dict)  # store → keys that could not be locked
    why: dict[str, str] = field(default_factory=dict)  # store → the first reason
    notes: list[str] = field(default_factory=list)


class Renewal:
    """Extends locks on the ``locking`` stores. Caches the lock times, so that later passes need few requests."""

    def __init__(
        self,
        stores: Mapping[str, ObjectStore],
        locking: Collection[str],
        keyring: Keyring,
        clock: Clock,
        policy: RetentionPolicy,
        period: timedelta,
        *,
        progress: Progress | None = None,
        once: bool = False,
    ) -> None:
        """Prepare to keep the needed objects locked, for one ``period`` at a time.

        ``once`` says that only one pass will run, so a manifest cannot wait for a later one.
        """
        self._stores = stores
        self._locking = {name: store for name, store in stores.items() if name in locking}
        self._keyring = keyring
        self._clock = clock
        self._period = period
        self._progress = progress or NoProgress()
        self._surveyor = Surveyor(stores, keyring, clock, self._progress, policy)
        self._known: dict[tuple[str, str], datetime] = {}
        self._old = _SETTLED if once else min(_OLD, period / 2)
        self._replaced_files: set[str] = set()
        self._first_seen: dict[str, float] = {}  # snapshots, by the monotonic clock

    async def run_pass(self) -> RenewalResult:
        """Extend the locks of all needed objects. Store failures are reported in the result and not raised."""
        now = self._clock.now()
        done = RenewalResult(now + self._period)
        free, settled = await self._find_unneeded(done)
        free |= await self._replaced_wrapped_keys() | await self._unneeded_documents()
        self._progress.step("lock", "making locks longer", unit="objects")
        needed: set[str] = set()
        for prefix in (*prefixes_with(Care.LOCK), *prefixes_with(Care.LOCK_LATER)):
            silent: dict[str, str] = {}
            async for seen in union(self._locking, prefix, self._clock, silent):
                if seen.key in free or (prefix == MANIFESTS and settled is not None and seen.key not in settled):
                    continue
                needed.add(seen.key)
                await self._extend_locks(done, [seen.key], seen.sizes)
                self._progress.advance(1)
            for name, reason in silent.items():
                done.why.setdefault(name, f"cannot list {prefix}: {reason}")
                done.failed.setdefault(name, []).append(f"{prefix}/")
        self._known = {copy: until for copy, until in self._known.items() if copy[1] in needed}
        return done

    async def _replaced_wrapped_keys(self) -> set[str]:
        """Return the wrapped keys that a newer copy replaces, because their locks must end.

        If a store fails, the result is empty, and all wrapped keys stay locked.
        """
        try:
            return {copy.key for copy in await copies(self._stores, self._keyring) if copy.replaced}
        except ThreefoldError:
            return set()

    async def _unneeded_documents(self) -> set[str]:
        """Return the keys of the documents that their writer removes, so that their locks may end."""
        keys = [seen.key async for seen in union(self._locking, DOCUMENTS, self._clock, {})]
        replaced = {key for prefix in _REPLACED_DOCUMENTS for key in [k for k in keys if k.startswith(prefix)][:-1]}
        return replaced | {key for key in keys if key.startswith(_TEMPORARY_DOCUMENTS)}

    async def snapshot(self, vault: Vault, snapshot: str) -> RenewalResult:
        """Extend the locks of a new snapshot: all its packs, including shared ones, and then its manifest."""
        done = RenewalResult(self._clock.now() + self._period)
        keys = sorted((await vault.manifest(snapshot)).pack_keys())
        for at in range(0, len(keys), _MAX_CONCURRENT_PACKS):
            await self._extend_locks(done, keys[at : at + _MAX_CONCURRENT_PACKS], self._locking)
        await self._extend_locks(done, [snapshot_key(snapshot)], self._locking)
        return done

    async def _find_unneeded(self, done: RenewalResult) -> tuple[set[str], set[str] | None]:
        """Return the keys whose locks may expire, and the keys of the manifests that are final.

        If the survey fails, no lock may expire, and the second value is None: all manifests count as final.
        """
        try:
            seen = await self._surveyor.survey()
        except ThreefoldError as error:
            done.notes.append(f"cannot determine which objects are needed, so all locks are extended: {error.message}")
            return set(), None
        now, min_age = self._clock.monotonic(), min(_SETTLED, self._period / 4).total_seconds()
        young = {
            name
            for name, summary in seen.survey.summaries.items()
            # ``stopped`` is the end of the backup by the primary's clock. The manifest may be written much later, after
            # all uploads, so the age is also measured from when this process first saw the manifest.
            if now - self._first_seen.setdefault(name, now) < min_age
            and self._clock.now() - summary.stopped < self._old
        }
        # Replaced objects are never needed again, so those of an undecided set stay as they were last found.
        self._replaced_files = seen.files.unneeded | (self._replaced_files & seen.files.undecided)
        return seen.verdict.keys | self._replaced_files, {
            snapshot_key(name) for name in seen.survey.summaries.keys() - young
        }

    async def _extend_locks(self, done: RenewalResult, keys: Iterable[str], names: Collection[str]) -> None:
        """Extend in parallel the locks of ``keys`` on those locking stores that are in ``names``."""
        wanted = [(name, key) for key in keys for name in self._locking if name in names]
        await asyncio.gather(*(self._extend_lock(done, self._locking[name], key) for name, key in wanted))

    async def _extend_lock(self, done: RenewalResult, store: ObjectStore, key: str) -> None:
        """Extend one copy's lock if less than half a period is left, and record the result in ``done``."""
        name, enough = store.name, self._clock.now() + self._period / 2
        held: datetime | Unknown | None = self._known.get((name, key))
        if not isinstance(held, datetime) or held < enough:
            held = await store.locked_until(key)
        if not isinstance(held, datetime) or held < enough:
            answer = await store.lock(key, done.until)
            if isinstance(answer, Unknown):
                done.why.setdefault(name, answer.reason)
                done.failed.setdefault(name, []).append(key)
                return
            held = done.until
            done.longer[name] = done.longer.get(name, 0) + 1
        if not key.startswith(f"{MANIFESTS}/"):  # manifests are few, and a repaired copy comes back without its lock
            self._known[name, key] = held
        done.locked[name] = done.locked.get(name, 0) + 1


async def keep_locked(renewal: Renewal, clock: Clock, report: Report, period: timedelta) -> None:
    """Renew the retention locks periodically until cancelled, and log failures and extended locks."""
    reported: dict[str, str] = {}
    while True:
        done = await renewal.run_pass()
        for name, why in done.why.items():
            if reported.get(name) != why:
                count, first = len(done.failed[name]), done.failed[name][0]
                report("copies are not locked", level="error", store=name, objects=count, first=first, reason=why)
        reported = done.why
        if done.longer:
            report("locks made longer", until=f"{done.until:%Y-%m-%d %H:%M:%S}", objects=sum(done.longer.values()))
        await clock.sleep(min(period.total_seconds() / _MIN_PASSES, _MAX_PASS_INTERVAL_S))
