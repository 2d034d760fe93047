"""Scrub: reads and verifies every object on every store at a limited rate, and repairs missing and damaged copies.

A scrub goes through the prefixes one after the other, each in key order. A cursor (scrub_record.py) stores its
progress, and an interrupted scrub resumes there. repair_plan.py explains which repairs are safe. The log is read once
at the start: the facts about its slots stay true while leaders append, trim and take over, and newer slots are not
checked. Only an entry that seems to have been trimmed makes the scrub read again how far the segments reach. A copy
that is not listed counts as missing only after the store reported it absent by key.

``repair`` handles one store. It checks only the objects that this store lists differently from the others, and those
that the last scrub found damaged there. That makes it fast. ``verify`` handles the suspects of a spot check.

When objects are lost on all stores, `newest_point` finds the newest recovery point that is still available.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from typing import Final

from threefold.kernel.clock import Clock
from threefold.kernel.crypto.keys import Keyring
from threefold.kernel.errors import BadInput, Damaged, NotFound, ThreefoldError, Unavailable
from threefold.kernel.lsn import Lsn
from threefold.kernel.majority import QUORUM, STORES
from threefold.kernel.network.rate_limit import RateLimit
from threefold.kernel.output.progress import Progress
from threefold.protect.snapshot.needed_log import segments_between
from threefold.storage.kinds import kind_of
from threefold.storage.quorum import object_keys
from threefold.storage.quorum.driver import Driver
from threefold.storage.quorum.format_reader import read_confirmed_format
from threefold.storage.quorum.history import EarlierPart, Piece
from threefold.storage.quorum.log_parts import part_of
from threefold.storage.quorum.objects import Codec
from threefold.storage.quorum.obsolete_keys import obsolete_keys_on
from threefold.storage.quorum.recovery_reader import Extent, agreed_format, read_extent
from threefold.storage.quorum.store_status import Format, read_store_statuses
from threefold.storage.quorum.upgrade_notice import copy_notice
from threefold.storage.quorum.validation import entry_filter
from threefold.storage.stores.health import HealthBook
from threefold.storage.stores.store import ObjectStore
from threefold.storage.stores.strays import is_stray
from threefold.storage.vault.chunk_store import Vault
from threefold.storage.vault.copy_records import CopyRecords
from threefold.storage.vault.delete_intents import read_marks
from threefold.storage.vault.manifest import Summary
from threefold.storage.vault.stored_copy_records import read_copy_records
from threefold.upkeep.prune.merged_listing import ListedCopies, holdings, union
from threefold.upkeep.prune.pruned_sets import NeededFiles
from threefold.upkeep.prune.replay_needs import WalNeeds
from threefold.upkeep.scrub.repair import NO_SOURCE, Defect, Repairer
from threefold.upkeep.scrub.repair_plan import IN_A_SEGMENT, LogFacts, position_of, prefix_of
from threefold.upkeep.scrub.scrub_record import (
    ScrubRecord,
    cursor_prefix,
    read_record,
    remaining_prefixes,
    write_record,
)

_BATCH: Final = 8
_LARGE_BATCH: Final = 3  # for segments, packs and manifests: limits the memory use
_SAVE_INTERVAL_S: Final = 5.0
_MAX_UNREPAIRED: Final = 16  # suspects: they stay suspects, and would otherwise all be downloaded each day
_MAX_CACHE_AGE_S: Final = 60.0  # for the marks and delete intents of prune, and the objects that snapshots need

_KEPT_STARTS: Final = 3  # slot 0 of the newest epochs is never trimmed (quorum/trim.py)


@dataclass(frozen=True, slots=True)
class RecoveryPoint:
    """A state that can be recovered: ``snapshot``, replayed up to ``lsn``."""

    snapshot: str
    lsn: Lsn


def newest_point(
    snapshots: Mapping[str, Summary],
    packs_of: Mapping[str, Collection[str]],
    lost: Collection[str],
    pieces: Sequence[Piece],
    segment_bytes: int,
) -> RecoveryPoint | None:
    """Return the newest point that can be recovered without the ``lost`` objects, or None if there is none.

    A snapshot counts if none of its packs is lost and its log reaches the end of its backup. It can be replayed up to
    the first lost segment. ``packs_of`` holds the pack keys of each snapshot with a readable manifest, and ``pieces``
    the pieces of all parts of the log. A point in a later part is newer, whatever its LSN.
    """
    points = []
    for name, packs in packs_of.items():
        if not set(packs).isdisjoint(lost):
            continue
        snapshot = snapshots[name]
        own = [piece for piece in pieces if part_of(piece.timeline) == snapshot.part]
        end = own[-1].end if own else Lsn(0)
        holes = sorted(_holes(lost, own, segment_bytes))
        reach = next((start for start, stop in holes if stop > snapshot.wal_begin), end)
        if snapshot.is_single:
            reach = min(reach, snapshot.stop)
        if reach >= snapshot.stop:
            points.append(RecoveryPoint(name, Lsn(reach)))

    def age(point: RecoveryPoint) -> tuple[int, Lsn, Lsn]:
        """Return the sort key by which the newest point is the greatest."""
        snapshot = snapshots[point.snapshot]
        return snapshot.part, point.lsn, snapshot.stop

    return max(points, key=age, default=None)


def _holes(lost: Collection[str], pieces: Sequence[Piece], segment_bytes: int) -> list[tuple[int, int]]:
    """Return the byte ranges of the log that only lost segments held."""
    holes = []
    for key in lost:
        found = object_keys.segment_of(key)
        if found is None:
            continue
        timeline, start = found[0], found[1] * segment_bytes
        for piece in pieces:
            one, two = max(piece.start, start), min(piece.end, start + segment_bytes)
            if piece.timeline == timeline and one < two:
                holes.append((int(one), int(two)))
    return holes


@dataclass(frozen=True, slots=True)
class SnapshotNeeds:
    """What one snapshot needs: the keys of its packs, and the log from its start on."""

    packs: frozenset[str]
    snapshot: Summary


@dataclass(slots=True)
class ScrubReport:
    """The result of a scrub or repair."""

    run: str
    resumed: bool
    seconds: float
    objects: Mapping[str, int]
    bytes: Mapping[str, int]
    findings: Sequence[Defect]
    counts: Mapping[str, Mapping[str, int]]
    away: Mapping[str, str]
    notes: list[str] = field(default_factory=list)
    lost: list[str] = field(default_factory=list)
    newest_point: RecoveryPoint | None = None  # if objects are lost: the newest recovery point that is left

    @property
    def unmended(self) -> list[Defect]:
        """Return the defects that were not repaired."""
        return [finding for finding in self.findings if not finding.mended]


class Scrub:
    """One scrub of all stores, or one repair of a single store."""

    def __init__(
        self,
        stores: Mapping[str, ObjectStore],
        keyring: Keyring,
        clock: Clock,
        health: HealthBook,
        progress: Progress,
        *,
        bytes_per_second: float | None = None,
    ) -> None:
        self._all = stores
        self._stores = stores
        self._keyring = keyring
        self._clock = clock
        self._health = health
        self._progress = progress
        self._pace = RateLimit(clock, bytes_per_second)
        self._record = ScrubRecord()
        self._lost_now: list[str] = []  # the keys that this run has found lost; the record keeps only some
        self._notes: list[str] = []
        self._extent: Extent | None = None
        self._earlier: dict[int, Extent] = {}  # parts of the log that have a snapshot
        self._facts: LogFacts | None = None
        self._saved_at = clock.monotonic()
        self._vault = Vault(stores, keyring, clock)
        self._files = NeededFiles(stores, keyring, clock, _MAX_CACHE_AGE_S)
        self._snapshots: dict[str, Summary] = {}
        self._packs_of: dict[str, list[str]] = {}
        self._lost_log = ""
        self._must_exist: set[str] = set()  # under the prefix that is being scrubbed
        self._segment_bytes = object_keys.SEGMENT_BYTES
        self._format_findings: list[Defect] = []
        self._found_now: dict[str, dict[str, int]] = {}  # findings of this run: store → kind → count
        self._marked = self._being_deleted = frozenset[str]()
        self._marks_at = self._needs_at = -math.inf
        self._needs: dict[str, SnapshotNeeds] = {}
        self._needed: dict[str, SnapshotNeeds] | None = None
        self._copy_records = CopyRecords()
        self._wal_seen: dict[int, int] = {}  # timeline → highest segment with an intact copy

    async def run_pass(self, *, fresh: bool = False) -> ScrubReport:
        """Scrub all stores. Raises Unavailable if fewer than two answer, NotFound if there is no log."""
        before = await read_record(self._all, self._keyring)
        return await self._run(before, fresh=fresh, only=None)

    async def repair(self, only: str) -> ScrubReport:
        """Restore missing and known damaged copies on the store ``only`` from the other stores."""
        if only not in self._all:
            raise BadInput(f"store not found: {only}", hint=f"the stores are {', '.join(self._all)}")
        before = await read_record(self._all, self._keyring)
        return await self._run(before, fresh=True, only=only)

    async def verify(self, suspects: Sequence[ListedCopies]) -> ScrubReport:
        """Verify and repair the needed ones of these objects, until `_MAX_UNREPAIRED` have failed."""
        began = self._clock.monotonic()
        repairer = await self._begin(None)
        self._saved_at = math.inf  # the stored record belongs to the scrub of all objects
        for prefix in {prefix_of(seen.key) for seen in suspects}:
            self._must_exist |= _all_keys(await self._expected(prefix))
        self._progress.step("scrub-suspects", "verifying the objects that look damaged")
        for seen in suspects:
            if await self._is_being_deleted(seen.key) or await self._is_unneeded(seen.key):
                continue
            await self._scrub_batch(repairer, [seen], None)
            if len({each.key for each in self._record.findings if not each.mended}) >= _MAX_UNREPAIRED:
                break
        self._update_record(repairer, {}, {})
        return await self._report(resumed=False, began=began)

    async def _run(self, before: ScrubRecord, *, fresh: bool, only: str | None) -> ScrubReport:
        """Verify and repair all prefixes, or resume the scrub ``before``, then store the record and report."""
        began = self._clock.monotonic()
        repairer = await self._begin(only)
        await copy_notice(self._all, [only] if only else self._stores, self._keyring)
        resumed = bool(before.run) and not before.finished and not fresh
        known = {finding.key for finding in before.findings if finding.store == only and not finding.mended}
        self._record = (
            before
            if resumed
            else ScrubRecord(
                run=self._clock.new_id()[:16], started=self._clock.now().isoformat(timespec="seconds"), days=before.days
            )
        )
        # A store that was away before the interruption has objects before the cursor that were not verified.
        self._record.away = dict.fromkeys(self._record.away, "it was away before the interruption")
        for finding in [] if resumed else self._format_findings:
            self._record.add(finding)
        if resumed:
            self._progress.note(f"resuming the interrupted scrub after {self._record.after or 'its start'}")
        read_before = dict(self._record.objects), dict(self._record.bytes)
        try:
            for prefix, after in remaining_prefixes(self._record.prefix, self._record.after):
                self._record.prefix, self._record.after = cursor_prefix(prefix), after
                await self._scrub_prefix(repairer, prefix, after, only, known)
            self._record.finished = True
        finally:
            self._update_record(repairer, *read_before)
            kept = self._record if only is None else before.repaired(only, self._record.findings)
            await write_record(self._all, kept, self._keyring, self._clock)
        return await self._report(resumed, began)

    async def _begin(self, only: str | None) -> Repairer:
        """Read the format, prune's marks and the end of the log, and return the repairer for this run."""
        self._progress.step("scrub-log-end", "finding the end of the log", unit="objects")
        statuses = await Driver(self._all, self._clock).run(read_store_statuses(tuple(self._all)))
        agreed = agreed_format(statuses, self._keyring, QUORUM)
        await self._read_marks()
        self._stores = {name: store for name, store in self._all.items() if name in statuses.members or name == only}
        for name in statuses.uninitialised:
            if name != only:
                self._notes.append(f"{name} holds no log (new or emptied): a running `threefold protect` fills it")
        try:
            self._extent = await read_extent(self._all, self._keyring, self._clock, self._progress.note)
            await self._read_earlier(self._extent)
            self._facts = log_facts(self._extent, self._earlier)
        except Damaged as damage:
            self._notes.append(f"the log is unreadable, so log entries are verified but not repaired: {damage.message}")
            self._lost_log = damage.message
        codec = Codec(self._keyring, agreed.log)
        size = self._segment_bytes = agreed.segment_bytes
        repairer = Repairer(
            self._stores,
            self._keyring,
            codec,
            self._clock,
            self._pace,
            segment_bytes=size,
            replaced=await obsolete_keys_on(self._all.values(), self._keyring),
        )
        repairer.away.update({name: why for name, why in statuses.silent.items() if name not in self._stores})
        for name in statuses.silent:
            body = await read_confirmed_format(self._all[name])
            if isinstance(body, bytes):
                self._add_format_finding(name, body)
        return repairer

    async def _read_earlier(self, newest: Extent) -> None:
        """Read the extent of each earlier part of the log that has a snapshot."""
        if not newest.earlier:
            return
        for part in {each.part for each in (await self._vault.catalogue()).summaries} - {newest.part}:
            self._earlier[part] = await read_extent(
                self._all, self._keyring, self._clock, self._progress.note, part=part
            )

    def _add_format_finding(self, name: str, body: bytes) -> None:
        """Record a defect if ``body``, the format object of the store ``name``, is damaged."""
        try:
            Format.decode(body)
        except Damaged as damage:
            why = (
                f"{damage.message}; the store does not vote: delete this object by hand, and the store is filled again"
            )
            self._format_findings.append(Defect(name, object_keys.FORMAT, "damaged", why))

    async def _scrub_prefix(
        self, repairer: Repairer, prefix: str, after: str, only: str | None, known: set[str]
    ) -> None:
        """Verify and repair the listed and the expected objects under ``prefix``, after the key ``after``.

        A repair of the store ``only`` skips what that store lists like the others, except the ``known`` defects.
        """
        total = None
        silent: dict[str, str] = {}
        if only is None:
            counted = await holdings(self._stores, prefix, self._clock, silent)
            total = sum(each.bytes for each in counted.values())
        self._progress.step(f"scrub-{prefix}", f"{'comparing' if only else 'verifying'} {prefix}", total=total)
        at_once = _LARGE_BATCH if kind_of(prefix).is_large else _BATCH
        expected = await self._expected(prefix)
        self._must_exist = _all_keys(expected)
        instead = {other: first for first, others in expected.items() for other in others}
        batch: list[ListedCopies] = []
        async for seen in union(self._stores, prefix, self._clock, silent, after=after):
            expected.pop(seen.key, None)
            expected.pop(instead.get(seen.key, ""), None)
            if only is not None and _listed_with_same_size(seen, only) and seen.key not in known:
                continue
            if await self._is_being_deleted(seen.key):
                continue  # a prune is deleting it store by store: do not restore it
            batch.append(seen)
            if len(batch) == at_once:
                self._record.away |= silent  # before the cursor moves, which a resumed scrub trusts
                await self._scrub_batch(repairer, batch, only)
                batch = []
        # Needed objects that no store lists are checked by key.
        batch += [ListedCopies(key, {}) for key in sorted(expected.keys() - self._being_deleted) if key > after]
        self._record.away |= silent
        for at in range(0, len(batch), at_once):
            await self._scrub_batch(repairer, batch[at : at + at_once], only)
        for name, why in silent.items():
            repairer.away.setdefault(name, why)

    async def _scrub_batch(self, repairer: Repairer, batch: Sequence[ListedCopies], only: str | None) -> None:
        """Repair some objects in parallel, record the defects that no prune or trim explains, and advance."""
        before = sum(repairer.read_bytes.values())
        found = await asyncio.gather(
            *(repairer.repair(seen, self._facts, only=only, first=place) for place, seen in enumerate(batch))
        )
        for at, findings in enumerate(found):
            # A scrub can take days. Prune may have deleted objects that were needed when the scrub began.
            is_lost = any(finding.what == "lost" for finding in findings)
            if (is_lost and await self._is_unneeded(batch[at].key)) or await self._skips_stray(batch[at], findings):
                found[at] = []
        if doubtful := [at for at, findings in enumerate(found) if _may_be_trimmed(batch[at], findings)]:
            await self._read_covered()
            for at in doubtful:
                if self._is_covered(batch[at].key):
                    found[at] = _of_covered_entry(found[at])
        for finding in (each for findings in found for each in findings):
            self._record.add(finding)
            if finding.what == "lost":
                self._lost_now.append(finding.key)
            now = self._found_now.setdefault(finding.store, {})
            now[finding.what] = now.get(finding.what, 0) + 1
            self._note_finding(finding)
        if batch[0].key.startswith(f"{object_keys.WAL}/"):
            self._note_segments(batch, found)
        self._record.away |= repairer.away
        self._record.after = batch[-1].key
        self._progress.advance(sum(repairer.read_bytes.values()) - before)
        if only is None and self._clock.monotonic() - self._saved_at >= _SAVE_INTERVAL_S:
            self._saved_at = self._clock.monotonic()
            await write_record(self._all, self._record, self._keyring, self._clock)

    async def _skips_stray(self, seen: ListedCopies, findings: Sequence[Defect]) -> bool:
        """Decide whether a damaged copy is a stray file (stores/strays.py) that nothing refers to, and note it."""
        if len(seen.sizes) != 1 or not any(each.what == "damaged" and not each.mended for each in findings):
            return False
        at = position_of(seen.key) if seen.key.startswith(f"{object_keys.LOG}/") else None
        is_entry = at is not None and (self._facts is None or self._facts.counts(*at))
        if is_entry or seen.key in self._must_exist:
            return False
        if await is_stray(self._stores.values(), seen.key):
            why = "no other store has it"
        elif kind_of(seen.key).may_grow and len(self._stores.keys() - self._record.away.keys()) < STORES:
            why = "only a scrub with all stores shows whether it is a stray file"  # any name is possible there
        else:
            return False
        self._notes.append(f"{seen.key} on {min(seen.sizes)} is ignored: it is not intact, and {why}")
        return True

    def _note_segments(self, batch: Sequence[ListedCopies], found: Sequence[Sequence[Defect]]) -> None:
        """Remember each timeline's highest segment that is not lost, in case the log's end is unreadable."""
        for seen, findings in zip(batch, found, strict=True):
            at = object_keys.segment_of(seen.key)
            if at is not None and not any(finding.what == "lost" for finding in findings):
                timeline, number = at
                self._wal_seen[timeline] = max(self._wal_seen.get(timeline, 0), number)

    def _note_finding(self, finding: Defect) -> None:
        """Tell the user about a defect, and whether it was repaired."""
        done = "repaired" if finding.mended else finding.why
        where = f" on {finding.store}" if finding.store else ""
        self._progress.note(f"{finding.key} is {finding.what}{where}: {done}")

    async def _expected(self, prefix: str) -> dict[str, Sequence[str]]:
        """Return the keys of the objects that must exist under ``prefix``, each with its alternative keys.

        The manifests name the packs; the extent of the log determines the segments.
        """
        if prefix == object_keys.FILES:
            return dict.fromkeys(await self._files.keys(), ())
        if prefix == "packs":
            await self._read_manifests()
            return {key: () for packs in self._packs_of.values() for key in packs}
        if prefix == object_keys.WAL and self._extent is not None:
            await self._read_manifests()
            needs = WalNeeds.of(self._snapshots.values(), self._extent.part)
            return {
                first: others
                for extent in (*self._earlier.values(), self._extent)
                for start, stop in needs.ranges(extent.part, extent.end)
                for first, *others in segments_between(extent, start, stop)
            }
        return {}

    async def _read_marks(self) -> None:
        """Read which objects a prune has marked, and which it is deleting now."""
        marks = await read_marks(self._all, self._keyring)
        self._marked, self._being_deleted = marks.marked_keys(), marks.intent_keys()
        self._marks_at = self._clock.monotonic()

    async def _is_being_deleted(self, key: str) -> bool:
        """Decide whether a prune is deleting this object. The delete intents are read again after a minute."""
        if key in self._marked and self._clock.monotonic() - self._marks_at > _MAX_CACHE_AGE_S:
            await self._read_marks()
        return key in self._being_deleted

    async def _is_unneeded(self, key: str) -> bool:
        """Decide whether no snapshot that is listed now needs the object. If unknown, it counts as needed."""
        prefix = key.partition("/")[0]
        if prefix == object_keys.FILES:
            return await self._files.is_unneeded(key)
        if prefix not in {"snapshots", "packs", object_keys.WAL}:
            return False
        if self._clock.monotonic() - self._needs_at > _MAX_CACHE_AGE_S:
            self._needed = await self._needs_now()
            self._copy_records = await read_copy_records(self._stores, self._keyring)
            self._needs_at = self._clock.monotonic()
        if self._needed is None:
            return False
        if prefix == "snapshots":
            return key not in self._needed
        if prefix == "packs":
            return not any(key in needs.packs for needs in self._needed.values())
        snapshots = (self._copy_records.applied(needs.snapshot) for needs in self._needed.values())
        newest = self._extent.part if self._extent is not None else 0
        return not WalNeeds.of(snapshots, newest).needs(key, self._segment_bytes)

    async def _read_covered(self) -> None:
        """Read again which entries of the log are in segments. If that fails, the earlier facts stay."""
        if self._facts is None or self._extent is None:
            return
        with suppress(ThreefoldError):
            extent = await read_extent(self._all, self._keyring, self._clock, hurried=True, part=self._extent.part)
            now = log_facts(extent, {})
            self._facts = replace(self._facts, covered=now.covered, kept=now.kept)

    def _is_covered(self, key: str) -> bool:
        """Decide whether ``key`` is an entry of the log whose bytes a segment holds."""
        at = position_of(key)
        return at is not None and self._facts is not None and self._facts.counts(*at) and self._facts.is_covered(at)

    async def _needs_now(self) -> dict[str, SnapshotNeeds] | None:
        """Return what each currently listed snapshot needs, by manifest key.

        Returns None if a listing is incomplete, a manifest is unreadable, or there is no snapshot.
        """
        silent: dict[str, str] = {}
        listed = [seen.key async for seen in union(self._stores, "snapshots", self._clock, silent)]
        try:
            for key in listed:
                if key not in self._needs:  # manifests are immutable
                    manifest = await self._vault.manifest(key.rpartition("/")[2])
                    self._needs[key] = SnapshotNeeds(frozenset(manifest.pack_keys()), manifest.summary)
        except (Damaged, NotFound, Unavailable):
            return None
        return {key: self._needs[key] for key in listed} if listed and not silent else None

    async def _read_manifests(self) -> None:
        """Load the summary and the pack keys of each readable snapshot, unless they are loaded already."""
        if self._snapshots:
            return
        for summary in (await self._vault.catalogue()).summaries:
            try:
                manifest = await self._vault.any_revision(summary.id)
            except (Damaged, NotFound, Unavailable):
                continue
            self._snapshots[summary.id] = summary
            self._packs_of[summary.id] = manifest.pack_keys()

    def _update_record(self, repairer: Repairer, objects: Mapping[str, int], size: Mapping[str, int]) -> None:
        """Add this run's counts to the scrub record. ``objects`` and ``size`` are its counts before the run."""
        now = self._clock.monotonic()
        day = f"{self._clock.now():%Y-%m-%d}"
        health = {each.name: each for each in self._health.snapshot(now)}
        self._record.away |= repairer.away
        for name in self._stores:
            self._record.objects[name] = objects.get(name, 0) + repairer.read_objects[name]
            self._record.bytes[name] = size.get(name, 0) + repairer.read_bytes[name]
            tally = self._record.tally(day, name)
            tally.objects += repairer.read_objects[name]
            tally.damaged += self._found_now.get(name, {}).get("damaged", 0)
            tally.missing += self._found_now.get(name, {}).get("missing", 0)
            if name in health:
                tally.took(health[name])

    async def _report(self, resumed: bool, began: float) -> ScrubReport:
        """Build the result of the run. If objects are lost, it names the newest recovery point that is left."""
        record = self._record
        lost = list(dict.fromkeys([*(each.key for each in record.findings if each.what == "lost"), *self._lost_now]))
        report = ScrubReport(
            run=record.run,
            resumed=resumed,
            seconds=round(self._clock.monotonic() - began, 3),
            objects=record.objects,
            bytes=record.bytes,
            findings=record.findings,
            counts=record.counts,
            away=record.away,
            notes=[*self._notes, *self._files.notes.values()],
            lost=[*lost, *([self._lost_log] if self._lost_log else []), *sorted(self._files.unreadable)],
        )
        if report.lost:
            await self._read_manifests()
            report.newest_point = newest_point(
                self._snapshots, self._packs_of, lost, self._pieces(), self._segment_bytes
            )
        return report

    def _pieces(self) -> list[Piece]:
        """Return the ranges of WAL, by timeline, in which to look for a recovery point after a loss."""
        if self._extent is not None:
            return [piece for extent in (*self._earlier.values(), self._extent) for piece in extent.pieces()]
        # The end of the log is unreadable, but the intact segments can still be recovered.
        if not self._wal_seen:
            return []
        timeline = max(self._wal_seen)
        return [Piece(timeline, Lsn(0), Lsn((self._wal_seen[timeline] + 1) * self._segment_bytes))]


def _all_keys(expected: Mapping[str, Sequence[str]]) -> set[str]:
    """Return the keys of the expected objects, together with their alternative keys."""
    return {key for first, others in expected.items() for key in (first, *others)}


def _may_be_trimmed(seen: ListedCopies, findings: Sequence[Defect]) -> bool:
    """Decide whether a trim could explain an entry's defects: a listed copy is gone, or none was left to copy."""
    return prefix_of(seen.key) == object_keys.LOG and any(
        each.what == "lost" or (each.what == "missing" and (each.store in seen.sizes or each.why == NO_SOURCE))
        for each in findings
    )


def _of_covered_entry(findings: Sequence[Defect]) -> list[Defect]:
    """Return the defects that still matter for an entry whose bytes a segment holds: not missing or lost."""
    return [
        replace(each, why=f"{each.why}; {IN_A_SEGMENT}") if each.what == "damaged" and not each.mended else each
        for each in findings
        if each.what not in {"missing", "lost"}
    ]


def _listed_with_same_size(seen: ListedCopies, only: str) -> bool:
    """Decide whether store ``only`` lists the object with the same size as every other store that lists it."""
    return only in seen.sizes and len(set(seen.sizes.values())) == 1


def log_facts(extent: Extent, earlier: Mapping[int, Extent]) -> LogFacts:
    """Derive the facts about the log's slots that a repair needs. They stay true while a leader writes.

    ``earlier`` holds the earlier parts of the log that have a snapshot. The slots of other earlier parts are not
    needed.
    """
    found = extent.found
    epochs = sorted({span.epoch for span in found.spans} | {extent.epoch})
    spans = (*(span for part in extent.earlier for span in part.spans), *found.spans)
    return LogFacts(
        counts=entry_filter(spans, -1, lambda: -1),
        newest_epoch=extent.epoch,
        covered=found.segment.position if found.segment else (0, 0),
        kept=frozenset(epochs[-_KEPT_STARTS:]),
        earlier=tuple((part.ended_by, _covered(part, earlier.get(part.number))) for part in extent.earlier),
    )


def _covered(part: EarlierPart, extent: Extent | None) -> tuple[int, int]:
    """Return the position (epoch, slot) below which no entry of this earlier part of the log is needed."""
    if extent is None:
        return part.ended_by, 0
    return extent.found.segment.position if extent.found.segment else (0, 0)
