"""`threefold verify`: checks whether the stored data is restorable, without restoring it.

For each snapshot it checks that the manifest is readable, which stores have its packs (by reading the end of each pack,
not by a listing), and that the log has all WAL from the snapshot's start on, or for a single moment up to its stop.
``deep`` also reads one copy of that log and every copy of each chunk, decrypts it and compares its digest. A scrub
checks the other copies of the log.

A problem names the store, the object and a remedy. The report distinguishes a damaged copy, of which another store has
an intact one, from a lost recovery point.

`verify_set` checks the application's files. For each set it reads the newest manifest and the journal after it, and
asks each store for the last byte of each object that they need. ``deep`` verifies every byte of every copy, and that
each version's content has a place. A loss names the files that it affects.

The subject of each finding is the key of a stored object. A finding is critical if some recovery point is not
restorable. One about a single store's copy is a warning.
"""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Collection, Iterable, Mapping, Sequence
from contextlib import closing, suppress
from dataclasses import dataclass, field
from typing import Final

from threefold.kernel.errors import BadInput, Damaged, NotFound, ThreefoldError, Unavailable
from threefold.kernel.lsn import Lsn
from threefold.kernel.output.finding import Finding, Severity, json_fields
from threefold.kernel.output.progress import Progress
from threefold.kernel.output.words import plural
from threefold.protect.files.restoring.restore_result import PathTally
from threefold.recover.plan.recovery_log import OpenLog, open_quorum_log
from threefold.recover.plan.replay_plan import choose
from threefold.recover.plan.targets import Immediate
from threefold.storage.files import set_keys, set_objects
from threefold.storage.files.catalogue import Catalogue
from threefold.storage.files.file_version import decode
from threefold.storage.files.journal_reader import JournalSlot
from threefold.storage.files.set_stores import SetStores
from threefold.storage.quorum.recovery_reader import Extent, expected_segments
from threefold.storage.stores.store import ObjectStore, Unknown
from threefold.storage.vault.chunk_store import Vault
from threefold.storage.vault.manifest import DamagedFile, Manifest, Summary, snapshot_key
from threefold.storage.vault.pack import ChunkLocation, ends, pack_key
from threefold.storage.vault.presence import presence_of
from threefold.storage.vault.revisions import original

_COPY: Final = "copy-"

_PACKS_AT_ONCE: Final = 3
_MISSING_REMEDY: Final = "a running `threefold protect` copies missing objects from another store"
_DAMAGED_REMEDY: Final = (
    "delete this copy on that store: a running `threefold protect` copies it again from another store"
)

_OBJECTS_AT_ONCE: Final = 3
_LOST_REMEDY: Final = "the files agent stores the files that still exist again"
# What can be wrong with one store's copies: the state in the id, its words, and the remedy.
_MISSING: Final = ("missing", "missing or incomplete", "`threefold store scrub` copies them from another store")
_DAMAGED: Final = ("damaged", "damaged", "`threefold store scrub` replaces them from another store")
_UNKNOWN: Final = (
    "unknown",
    "unknown, because the store gives an error or no answer",
    "`threefold check` shows the cause; then verify again",
)


def unrestorable(kind: str, key: str, cause: str, remedy: str = "take a new snapshot") -> Finding:
    """Report that a recovery point is not restorable because of the object ``key``."""
    return Finding(f"{kind}/{key}", Severity.CRITICAL, cause, remedy, subject=key)


def bad_copy(state: str, store: str, key: str, cause: str, remedy: str) -> Finding:
    """Report one store's copy of the object ``key``, whose ``state`` is "missing", "damaged" or "unknown"."""
    return Finding(f"{_COPY}{state}/{store}/{key}", Severity.WARNING, cause, remedy, subject=key)


def store_of(finding: Finding) -> str:
    """Return the store whose copy the finding is about, or "" if it concerns all stores."""
    return finding.id.split("/")[1] if finding.kind.startswith(_COPY) else ""


def costs_recovery(finding: Finding) -> bool:
    """Tell whether the finding makes some recovery point unrestorable."""
    return finding.severity is Severity.CRITICAL


def problem_record(finding: Finding) -> dict[str, str | bool]:
    """Return the finding as an item of ``problems`` in `threefold verify --json`."""
    return {
        "store": store_of(finding),
        "key": finding.subject,
        "what": finding.text,
        "costs_recovery": costs_recovery(finding),
        **json_fields(finding),
    }


@dataclass(slots=True)
class VerifiedSet:
    """What was checked of one set of the application's files.

    ``incomplete`` says why the stores lack some of its files.
    """

    name: str
    objects: int = 0
    bytes_read: int = 0
    incomplete: str = ""


@dataclass(slots=True)
class VerifyReport:
    """What `threefold verify` has checked, and the problems that it has found.

    ``damaged_pages`` has, for each snapshot, the pages that were already damaged on the server. ``lost`` has the keys
    of the objects of which no store has an intact copy.
    """

    snapshots: int = 0
    packs: int = 0
    chunks_read: int = 0
    bytes_read: int = 0
    wal_start: Lsn | None = None
    wal_end: Lsn | None = None
    wal_bytes_read: int = 0
    problems: list[Finding] = field(default_factory=list)
    damaged_pages: dict[str, tuple[DamagedFile, ...]] = field(default_factory=dict)
    files: list[VerifiedSet] = field(default_factory=list)
    lost: list[str] = field(default_factory=list)

    @property
    def restorable(self) -> bool:
        """Tell whether there is a snapshot, and no problem makes a recovery point unrestorable."""
        return self.snapshots > 0 and not any(costs_recovery(problem) for problem in self.problems)


async def verify_stored(vault: Vault, log: OpenLog | ThreefoldError, progress: Progress, *, deep: bool) -> VerifyReport:
    """Check that the stores have all snapshots and the log that they need, and return the report.

    ``log`` is the opened log, or the error from opening it. With ``deep``, the data is also read and authenticated.
    Raises Unavailable if no store answers.
    """
    report = VerifyReport()
    progress.step("verify-snapshots", "reading the snapshots' manifests", unit="objects")
    catalogue = await vault.catalogue()
    for snapshot in catalogue.damaged:
        report.problems.append(
            unrestorable("manifest-lost", snapshot_key(snapshot), "no copy of the manifest is readable")
        )
        if snapshot not in catalogue.unanswered:
            report.lost.append(snapshot_key(snapshot))
    for pin in catalogue.lost_pins():
        what = f"it is pinned as {pin.name}, and no store has its manifest"
        remedy = f"try `threefold store unhide`, or remove the pin: threefold snapshot --unpin {pin.name}"
        report.problems.append(unrestorable("pin-lost", snapshot_key(pin.snapshot), what, remedy))
    places: dict[str, dict[bytes, ChunkLocation]] = {}
    used_by: dict[str, list[str]] = {}
    for summary in catalogue.summaries:
        report.snapshots += 1
        if summary.damaged_pages:
            report.damaged_pages[original(summary.id)] = summary.damaged_pages
        _report_missing_copies(report, snapshot_key(summary.id), vault.stores, catalogue.found_on[summary.id])
        try:
            manifest = await vault.restorable(summary.id)
        except (Damaged, NotFound, Unavailable) as error:
            report.problems.append(unrestorable("snapshot-unrestorable", snapshot_key(summary.id), error.message))
            continue
        for pack in manifest.packs():
            used_by.setdefault(pack, []).append(summary.id)
        _add_chunks_by_pack(manifest, places)
        progress.advance(1)
    await _verify_presence(vault, report, places, used_by)
    if deep:
        await _verify_chunks(vault, report, places, used_by, progress)
    await _verify_log(vault, log, report, progress, deep=deep)
    return report


async def _verify_presence(
    vault: Vault,
    report: VerifyReport,
    places: Mapping[str, Mapping[bytes, ChunkLocation]],
    used_by: Mapping[str, Sequence[str]],
) -> None:
    """Ask each store for the packs that the snapshots need, and report missing copies and lost packs.

    ``places`` has the needed chunks of each pack, and ``used_by`` the ids of the snapshots that need the pack.
    """
    report.packs = len(places)
    reaches = ends(place for chunks in places.values() for place in chunks.values())
    for pack, presence in (await vault.presence(reaches)).items():
        _report_missing_copies(report, pack_key(pack), vault.stores, presence.on, unknown=presence.unknown)
        if not presence.on and not presence.unknown:
            report.problems.append(_lost(pack, "it is on no store", used_by[pack]))
            report.lost.append(pack_key(pack))


async def _verify_chunks(
    vault: Vault,
    report: VerifyReport,
    places: Mapping[str, Mapping[bytes, ChunkLocation]],
    used_by: Mapping[str, Sequence[str]],
    progress: Progress,
) -> None:
    """Read and verify every needed chunk in each store's copy of each pack, and report the damaged copies.

    A pack is lost only if one of its chunks is damaged on every store.
    """
    progress.step("verify-packs", "reading every copy of every pack", total=len(places), unit="packs")
    room = asyncio.Semaphore(_PACKS_AT_ONCE)

    async def check_pack(pack: str, chunks: Mapping[bytes, ChunkLocation]) -> None:
        """Verify all stores' copies of one pack, and add the result to the report."""
        async with room:
            bad_everywhere = set(chunks)
            copies = 0
            for name in vault.stores:
                bad = await vault.bad_chunks(name, pack, chunks)
                if isinstance(bad, Unavailable):
                    report.problems.append(_unknown(name, pack_key(pack), bad.message))
                    bad_everywhere.clear()
                    continue
                if bad is None:
                    continue  # missing, which is already reported
                copies += 1
                report.chunks_read += len(chunks) - len(bad)
                report.bytes_read += sum(place.stored for chunk, place in chunks.items() if chunk not in bad)
                bad_everywhere &= bad
                if bad:
                    what = f"{len(bad)} of its {len(chunks)} chunks are damaged"
                    report.problems.append(bad_copy("damaged", name, pack_key(pack), what, _DAMAGED_REMEDY))
            if copies and bad_everywhere:
                what = f"{len(bad_everywhere)} of its chunks are damaged on every store"
                report.problems.append(_lost(pack, what, used_by[pack]))
                report.lost.append(pack_key(pack))
            progress.advance(1)

    await asyncio.gather(*(check_pack(pack, chunks) for pack, chunks in places.items()))


async def _verify_log(
    vault: Vault, log: OpenLog | ThreefoldError, report: VerifyReport, progress: Progress, *, deep: bool
) -> None:
    """Check the newest part of the log, and each earlier part that has a snapshot; add problems to the report."""
    if isinstance(log, ThreefoldError):
        report.problems.append(unrestorable("unreadable", "log", log.message, log.hint or "start `threefold protect`"))
        return
    report.wal_start = log.extent.start
    report.wal_end = log.extent.end
    summaries = (await vault.catalogue()).summaries
    if summaries and all(summary.part != log.extent.part or summary.is_single for summary in summaries):
        what = "the newest part of the log has no snapshot, so its changes cannot be recovered yet"
        report.problems.append(unrestorable("no-snapshot", "log", what))
    for part in sorted({log.extent.part, *(summary.part for summary in summaries)}, reverse=True):
        of_part = [summary for summary in summaries if summary.part == part]
        try:
            opened = log if part == log.extent.part else await _open_part(vault, part, progress)
        except (Damaged, NotFound, Unavailable) as error:
            what = f"cannot open part {part} of the log: {error.message}"
            report.problems.append(unrestorable(f"unreadable-part/{part}", "log", what, error.hint))
            continue
        await _verify_part(opened, of_part, report, progress, deep=deep)


async def _open_part(vault: Vault, part: int, progress: Progress) -> OpenLog:
    """Open an earlier part of the log, by its number, on the vault's stores."""
    return await open_quorum_log(vault.stores, vault.keyring, vault.clock, progress.note, part=part)


async def _verify_part(
    log: OpenLog, summaries: Sequence[Summary], report: VerifyReport, progress: Progress, *, deep: bool
) -> None:
    """Check that one part of the log can be replayed from each of its snapshots, and add problems to the report.

    With ``deep``, its WAL is read from the oldest usable snapshot on, and after a gap from the next snapshot on.
    """
    starts: list[Lsn] = []
    for summary in summaries:
        try:
            plan = choose(summaries, log.extent, Immediate(), snapshot=summary.id)
        except (NotFound, BadInput) as error:
            report.problems.append(unrestorable("snapshot-without-log", snapshot_key(summary.id), error.message))
            continue
        if not summary.is_single:
            starts.append(plan.start)
        elif deep:
            await _read_log(log, plan.start, plan.end, report, progress)
    while deep and starts:
        reached = await _read_log(log, min(starts), log.extent.end, report, progress)
        starts = [start for start in starts if start > reached]


async def _read_log(log: OpenLog, start: Lsn, end: Lsn, report: VerifyReport, progress: Progress) -> int:
    """Read the WAL from ``start`` to ``end``, or to a problem for the report. Returns the position that it reached."""
    progress.step("verify-wal", "reading the log", total=end - start)
    read = 0
    try:
        async for _, _, data in log.read(start, end):
            read += len(data)
            progress.advance(len(data))
    except (Damaged, NotFound, Unavailable) as error:
        what = f"cannot read the log from {Lsn(start + read)} on: {error.message}"
        report.problems.append(unrestorable("unreadable", "wal", what))
        if isinstance(log.extent, Extent) and not isinstance(error, Unavailable):
            report.lost += next(expected_segments(log.extent, Lsn(start + read)), ())[:1]
    report.wal_bytes_read += read
    return start + read


def _report_missing_copies(
    report: VerifyReport, key: str, stores: Iterable[str], on: frozenset[str], *, unknown: frozenset[str] = frozenset()
) -> None:
    """Report a problem for each store that lacks the object ``key``, or that did not answer.

    ``on`` names the stores that have the object, and ``unknown`` those that did not answer.
    """
    for name in stores:
        if name in unknown:
            report.problems.append(_unknown(name, key, "the store gives an error or no answer"))
        elif name not in on:
            what = f"it is missing or incomplete; {len(on)} of the other stores have it"
            remedy = _MISSING_REMEDY if on or unknown else "see `threefold status`"
            report.problems.append(bad_copy("missing", name, key, what, remedy))


def _unknown(store: str, key: str, what: str) -> Finding:
    """Describe the problem that a store's copy of an object could not be checked."""
    return bad_copy("unknown", store, key, what, "`threefold check` shows the cause; then verify again")


def _lost(pack: str, what: str, snapshots: Sequence[str]) -> Finding:
    """Describe the problem that no store has a pack intact, with the snapshots that need it."""
    where = ", ".join(snapshots)
    return unrestorable("pack-lost", pack_key(pack), f"{what}; snapshots that need it: {where}")


def _add_chunks_by_pack(manifest: Manifest, places: dict[str, dict[bytes, ChunkLocation]]) -> None:
    """Add the chunks of a snapshot to ``places``, which has the needed chunks of each pack."""
    for name, place in zip(manifest.names, manifest.places, strict=True):
        places.setdefault(place.pack, {})[name] = place


class _RecordingCatalogue(Catalogue):
    """A set's list of files that also remembers which journal entries it was read from, so that they can be checked.

    ``slots`` has the keys of these entries. The last ``entries`` of them follow the manifest.
    """

    def __init__(self, stores: SetStores) -> None:
        super().__init__(stores)
        self.slots: list[str] = []

    def add(self, slot: JournalSlot) -> None:
        """Apply an entry of the journal to the list of files, and remember its key."""
        super().add(slot)
        self.slots.append(set_keys.slot_key(self.stores.name, slot.run, slot.slot))

    def needed(self) -> dict[str, int]:
        """Return the key of each object that a restore of the set needs, with the least size of a complete copy."""
        keys = [key for key in self.slots[len(self.slots) - self.entries :] if key not in self.lost]
        if self.manifest_number:
            keys.append(set_keys.numbered(set_keys.MANIFESTS, self.stores.name, self.manifest_number))
        return dict.fromkeys(keys, 1) | self.objects()


async def verify_set(stores: SetStores, report: VerifyReport, progress: Progress, *, deep: bool) -> None:
    """Check that the stores have all objects of one set of files, and add the result to the report.

    With ``deep``, every copy is also read and authenticated.
    """
    found = VerifiedSet(stores.name)
    where = f"{set_keys.PREFIX}/{stores.name}"
    report.files.append(found)
    progress.step("verify-files", f"{stores.name}: reading the list of files", unit="objects")
    with closing(_RecordingCatalogue(stores)) as catalogue:
        try:
            await catalogue.load()
        except (Damaged, Unavailable) as error:
            remedy = error.hint or "`threefold store scrub` repairs it if a store that is away has a copy"
            report.problems.append(unrestorable("unreadable", where, error.message, remedy))
            if isinstance(error, Damaged):
                report.lost.append(set_keys.prefix(set_keys.MANIFESTS, stores.name))
            return
        if not catalogue.summary.branches:
            found.incomplete = f"the stores have no files of {stores.name} yet"
            return
        for key in catalogue.lost:
            what = "no store has it intact, so changes of files are lost"
            report.problems.append(unrestorable("file-changes-lost", key, what, _LOST_REMEDY))
        found.incomplete = "" if catalogue.lost else catalogue.incomplete(catalogue.moment_at(None))
        needed = catalogue.needed()
        check = _Check(catalogue, found)
        found.objects = len(needed)
        await check.presence(needed)
        if deep:
            await check.content(needed, progress)
        report.lost += [*catalogue.lost, *check.lost]
        for (store, (state, what, remedy)), keys in sorted(check.bad_copies.items()):
            others = f" and {plural(len(keys) - 1, 'other object')} of {stores.name} are" if keys[1:] else " is"
            report.problems.append(bad_copy(state, store, min(keys), f"it{others} {what}", remedy))
        if (deep or check.lost) and (files := await asyncio.to_thread(check.affected_files)).count:
            what = f"no store has the content of a version of {plural(files.count, 'file')}: {files.names()}"
            key = min(check.lost, default=where)
            report.problems.append(unrestorable("file-content-lost", key, what, _LOST_REMEDY))


class _Check:
    """Checks the stores' copies of the objects of one set of files, and collects what is wrong.

    ``bad_copies`` has the affected keys for each store and kind of problem. ``lost`` has, for each lost object, the
    names of its chunks that no store has intact; None means all of them.
    """

    def __init__(self, catalogue: Catalogue, found: VerifiedSet) -> None:
        """Prepare to check the objects that ``catalogue`` refers to. ``found`` receives the set's results."""
        self._catalogue = catalogue
        self._stores = catalogue.stores
        self._found = found
        self._unknown: set[str] = set()  # objects of which a store may have a good copy
        self._reported: set[tuple[str, str]] = set()
        self.bad_copies: dict[tuple[str, tuple[str, str, str]], list[str]] = defaultdict(list)
        self.lost: dict[str, set[bytes] | None] = {}

    async def presence(self, needed: Mapping[str, int]) -> None:
        """Ask each store whether it has the needed objects, and record missing copies and lost objects.

        ``needed`` has the least size of a complete copy for each key.
        """

        async def has(store: ObjectStore, key: str) -> bool | Unknown:
            """Find out whether a store has a long enough copy of an object, by reading its last needed byte."""
            answer = await store.read(key, start=needed[key] - 1, length=1)
            return answer if isinstance(answer, Unknown) else isinstance(answer, bytes) and len(answer) == 1

        for key, where in (await presence_of(self._stores.stores, sorted(needed), has)).items():
            for store in where.absent | where.unknown:
                self._bad_copy(store, key, _MISSING if store in where.absent else _UNKNOWN)
            if not where.on and not where.unknown:
                self.lost[key] = None

    def _bad_copy(self, store: str, key: str, problem: tuple[str, str, str]) -> None:
        """Record that a store's copy of an object is missing, damaged or unknown, once for each copy."""
        if problem is _UNKNOWN:
            self._unknown.add(key)
        if (store, key) not in self._reported:
            self._reported.add((store, key))
            self.bad_copies[store, problem].append(key)

    async def content(self, needed: Collection[str], progress: Progress) -> None:
        """Read and authenticate every store's copy of each needed object, and record what is damaged or lost."""
        text = f"{self._stores.name}: reading every copy of every object"
        progress.step("verify-file-objects", text, total=len(needed), unit="objects")
        waiting = iter(needed)

        async def work() -> None:
            """Check the copies of one object after the other; several such tasks share the objects."""
            for key in waiting:
                await self._check_copies(key)
                progress.advance(1)

        await asyncio.gather(*(work() for _ in range(_OBJECTS_AT_ONCE)))

    async def _check_copies(self, key: str) -> None:
        """Read and authenticate each store's copy of one object.

        If no copy is intact and all stores have answered, the chunks that are lost with it are recorded.
        """
        damaged = []
        intact = False
        for name, store in self._stores.stores.items():
            if key in self._unknown and (name, key) in self._reported:
                continue
            body = await store.read(key)
            if not isinstance(body, bytes):
                self._bad_copy(name, key, _UNKNOWN if isinstance(body, Unknown) else _MISSING)
                continue
            try:
                await asyncio.to_thread(set_objects.check_object, key, body, self._stores.keyring)
                self._found.bytes_read += len(body)
                intact = True
            except Damaged:
                self._bad_copy(name, key, _DAMAGED)
                damaged.append(body)
        if not intact and key not in self._unknown:
            self.lost[key] = await asyncio.to_thread(self._lost_chunks, key, damaged)

    def _lost_chunks(self, key: str, copies: list[bytes]) -> set[bytes]:
        """Return the names of an object's chunks that none of its damaged ``copies`` has intact.

        Each copy may have other chunks intact.
        """
        catalogue = self._catalogue
        lost = set()
        for index in (index for index, each in enumerate(catalogue.containers) if each.key == key):
            for (name,) in catalogue.table.query("SELECT name FROM chunks WHERE container = ?", index):
                if not any(self._opens(name, body) for body in copies):
                    lost.add(name)
        return lost

    def _opens(self, name: bytes, body: bytes) -> bool:
        """Decide whether the chunk ``name`` is intact in ``body``, a damaged copy of the object that contains it."""
        place = self._catalogue.place(name)
        start = place.base + place.offset
        with suppress(Damaged):
            self._stores.open_chunk(name, place, body[start : start + place.stored])
            return True
        return False

    def affected_files(self) -> PathTally:
        """List the files of which at least one version needs a chunk that is lost."""
        files = PathTally()
        for _, records in self._catalogue.table.walk():
            versions = list(map(decode, records))
            if any(self._is_lost(name) for each in versions for name in each.chunks):
                files.add(versions[0].path or self._stores.name.encode())
        return files

    def _is_lost(self, name: bytes) -> bool:
        """Decide whether a chunk is lost: no store has it intact, or the list of files has no place for it."""
        try:
            lost = self.lost.get(self._catalogue.place(name).key, set())
        except NotFound:
            return True
        return lost is None or name in lost
