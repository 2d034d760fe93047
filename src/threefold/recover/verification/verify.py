"""`threefold verify`: checks whether the stored data is restorable, without restoring it.

For each snapshot it checks that the manifest is readable, which stores have its packs (by reading the end of each pack,
not by a listing), and that the log has all WAL from the snapshot's start on, or for a single moment up to its stop.
``deep`` also reads one copy of that log and every copy of each chunk, decrypts it and compares its digest. A scrub
checks the other copies of the log.

A problem names the store, the object and a remedy. The report distinguishes a damaged copy, of which another store has
an intact one, from a lost recovery point.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Final

from threefold.kernel.errors import BadInput, Damaged, NotFound, ThreefoldError, Unavailable
from threefold.kernel.lsn import Lsn
from threefold.kernel.output.finding import Finding
from threefold.kernel.output.progress import Progress
from threefold.recover.plan.log import OpenLog, open_quorum_log
from threefold.recover.plan.replay_plan import choose
from threefold.recover.plan.targets import Immediate
from threefold.recover.verification.findings import bad_copy, costs_recovery, unrestorable
from threefold.storage.quorum.recovery_reader import Extent, expected_segments
from threefold.storage.vault.chunk_store import Vault
from threefold.storage.vault.manifest import DamagedFile, Manifest, Summary, snapshot_key
from threefold.storage.vault.pack import ChunkLocation, ends, pack_key
from threefold.storage.vault.revisions import original

_PACKS_AT_ONCE: Final = 3
_MISSING_REMEDY: Final = "a running `threefold protect` copies missing objects from another store"
_DAMAGED_REMEDY: Final = (
    "delete this copy on that store: a running `threefold protect` copies it again from another store"
)


@dataclass(slots=True)
class VerifiedSet:
    """What was checked of one set of the application's files (verify_files.py).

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
