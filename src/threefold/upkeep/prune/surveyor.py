"""Surveys the stores for prune: which objects exist, and which are unneeded. Runs before marking and before deleting.

A listing alone proves neither that an object exists nor that it is lost. Before a snapshot makes another one redundant,
its objects are queried by key (invariant 2). A store with an incomplete listing is treated as unavailable (invariant
7).

The listings also give the sizes of objects, for prune's report and its plan of a repack.
"""

from __future__ import annotations

import asyncio
from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from datetime import datetime
from itertools import product
from typing import Final

from threefold.kernel.clock import Clock
from threefold.kernel.crypto.keys import Keyring
from threefold.kernel.errors import Damaged, NotFound, Refused, Unavailable
from threefold.kernel.lsn import Lsn
from threefold.kernel.majority import QUORUM, STORES
from threefold.kernel.output.progress import Progress
from threefold.postgres.wal.timeline import contains, parse_history
from threefold.protect.production.stored_fork import StoredFork
from threefold.protect.reports.lost_data import DATABASE, read_integrity
from threefold.protect.reports.stored_losses import StoredLosses
from threefold.storage.kinds import Care, prefixes_with
from threefold.storage.quorum.object_keys import DOCUMENTS, FILES, FORMAT, WAL, segment_start
from threefold.storage.quorum.recovery_reader import Extent, expected_segments, read_extent
from threefold.storage.stores.store import ObjectStore
from threefold.storage.stores.strays import is_stray, omitted_key
from threefold.storage.vault import pack as packs
from threefold.storage.vault.chunk_store import Vault
from threefold.storage.vault.copy_records import CopyRecords
from threefold.storage.vault.delete_intents import read_marks
from threefold.storage.vault.manifest import Manifest, Summary, decode, snapshot_key
from threefold.storage.vault.presence import has_one, presence_of, silent_stores
from threefold.storage.vault.retention import RetentionPolicy
from threefold.storage.vault.revisions import by_original, original
from threefold.storage.vault.stored_copy_records import read_listed_records
from threefold.upkeep.prune.merged_listing import union
from threefold.upkeep.prune.pruned_sets import FileGarbage, FileSets
from threefold.upkeep.prune.reachability import FORK_BYTES, PruneDecision, PruneSurvey, Sizes, decide_prune
from threefold.upkeep.prune.replay_needs import ends_by_part, first_needed_lsns

# Prune lists and deletes in this order. Its safety needs the manifests first.
PREFIXES: Final = sorted(prefixes_with(Care.PRUNE), key=lambda prefix: prefix != "snapshots")
_MAX_CONCURRENT_MANIFESTS: Final = 8  # sequential reads would take one round trip for each manifest

Segments = Mapping[int, Sequence[tuple[str, ...]]]  # part of the log → its segments, each with its possible keys


@dataclass(frozen=True, slots=True)
class SurveyResult:
    """The result of a survey. ``away``: stores with an incomplete listing, with the reason."""

    survey: PruneSurvey
    verdict: PruneDecision
    away: Mapping[str, str]
    files: FileGarbage


class Surveyor:
    """Runs surveys. Immutable objects are read once and cached for later surveys."""

    def __init__(
        self,
        stores: Mapping[str, ObjectStore],
        keyring: Keyring,
        clock: Clock,
        progress: Progress,
        policy: RetentionPolicy,
        *,
        fork_bytes: int = FORK_BYTES,
        allows_gaps: bool = True,
    ) -> None:
        self.manifests: dict[str, Manifest] = {}  # all manifests read so far; manifests are immutable
        self.unaccepted_since: datetime | None = None  # as in `PruneSurvey`
        self.file_sets = FileSets(stores, keyring, clock)
        self._stores = stores
        self._keyring = keyring
        self._clock = clock
        self._progress = progress
        self._policy = policy
        self._fork_bytes = fork_bytes
        self._allows_gaps = allows_gaps
        self._vault = Vault(stores, keyring, clock)
        self._earlier: dict[int, Extent | str] = {}  # earlier parts of the log, which no longer grow
        self._confirmed: set[str] = set()  # snapshots whose packs and log were confirmed by key

    async def survey(self, *, own: str = "") -> SurveyResult:
        """List the stores, read the manifests, and decide which objects no recovery needs.

        ``own`` is the key of this run's delete intent. Raises Unavailable if fewer than two stores list completely.
        """
        self._progress.step("prune-survey", "listing the objects in the stores", unit="objects")
        # List the snapshots first: the next survey finds those published from here on (vault/delete_intents.py).
        silent: dict[str, str] = {}
        listed = {prefix: await self._list(prefix, silent) for prefix in PREFIXES}
        await self._find_omissions(listed, silent)
        if len(self._stores) - len(silent) < QUORUM:
            why = "; ".join(f"{name}: {reason}" for name, reason in sorted(silent.items()))
            raise Unavailable(
                f"too few stores list their objects ({why})", hint="nothing was deleted; run the command again later"
            )
        extent = await read_extent(self._stores, self._keyring, self._clock, self._progress.note)
        summaries, packs_of, unreadable = await self._read_manifests(listed["snapshots"])
        whole = self._stores.keys() - silent.keys()
        records = await self._read_records(listed[DOCUMENTS], whole & set(extent.stores))
        summaries = {name: records.applied(each) for name, each in summaries.items()}
        # Read the intents after the listings. A manifest written after another prune's survey is listed here only when
        # that prune's intent already exists, so the intent is found.
        others_delete = await self._deleted_by_others(own)
        extents = await self._extents(extent, summaries.values())
        log_deleted_to = ends_by_part(others_delete, extent.format.segment_bytes)
        self._confirmed -= {name for names in by_original(packs_of).values() if len(names) > 1 for name in names}
        unusable = {name: why for name, summary in summaries.items() if (why := _unusable(summary, extents))}
        damaged = (await read_integrity(self._stores, self._keyring)).of(DATABASE).snapshots
        endangered = {
            name
            for name, keys in packs_of.items()
            if original(name) in damaged
            or _listed_by_too_few(keys, listed["packs"], whole)
            or not others_delete.isdisjoint({*keys, snapshot_key(name)})
            or summaries[name].wal_begin < log_deleted_to.get(summaries[name].part, 0)
        }
        losses = await StoredLosses(self._stores, self._keyring, self._clock).read(extent.earlier)
        fork = await StoredFork(self._stores, self._keyring, self._clock).read_open()
        survey = PruneSurvey(
            summaries,
            packs_of,
            unreadable,
            unusable,
            listed,
            newest_epoch_start(extent),
            extent.format.segment_bytes,
            extent.part,
            behind=_incomplete_revisions(packs_of, listed, whole),
            endangered=endangered,
            with_loss={each.part.number for each in losses if each.undecided},
            open_fork=fork.position if fork else None,
            unaccepted_since=self.unaccepted_since,
            records=records,
            tails={part: _tail(each) for part, each in extents.items() if isinstance(each, Extent)},
            allows_gaps=self._allows_gaps,
        )
        begins = first_needed_lsns(summaries.values())
        segments = {
            part: list(expected_segments(each, begins.get(part, each.end)))
            for part, each in extents.items()
            if isinstance(each, Extent)
        }
        survey, verdict = await self._decide(survey, segments, silent)
        files = await self.file_sets.garbage(listed[FILES], whole)
        verdict.keys |= files.unneeded
        return SurveyResult(survey, verdict, silent, files)

    async def _find_omissions(self, listed: Mapping[str, Sizes], silent: dict[str, str]) -> None:
        """Add to ``silent`` each store whose listing lacks a manifest or a document that it has.

        Prune would delete what an unlisted manifest or pin needs. While three stores list, another one shows it.
        """
        whole = sorted(self._stores.keys() - silent.keys())
        for name, prefix in product(whole if len(whole) < STORES else (), ("snapshots", DOCUMENTS)):
            unlisted = [key for key, sizes in listed[prefix].items() if name not in sizes]
            if key := await omitted_key(self._stores[name], prefix, unlisted):
                silent[name] = f"its listing lacks {key}, although it has that object"

    async def _read_records(self, documents: Sizes, voters: set[str]) -> CopyRecords:
        """Read the pins and the gaps. ``voters`` are the stores that have the log and a complete listing.

        Raises Unavailable if they are fewer than two: the listing of an emptied store says nothing about pins.
        """
        if len(voters) < QUORUM:
            raise Unavailable(
                "too few stores with the log list their objects, so the pins are unknown",
                hint="nothing was deleted; run the command again later",
            )
        return await read_listed_records(self._stores, self._keyring, documents, len(voters))

    async def _extents(self, newest: Extent, summaries: Iterable[Summary]) -> dict[int, Extent | str]:
        """Return the extent of the newest part of the log and of each part with a snapshot.

        For an unreadable part, the value is the reason. Raises Unavailable if a silent store may have it intact.
        """
        for part in {summary.part for summary in summaries} - self._earlier.keys() - {newest.part}:
            try:
                self._earlier[part] = await read_extent(self._stores, self._keyring, self._clock, part=part)
            except (Damaged, NotFound) as error:
                if silent := await silent_stores(self._stores, [FORMAT]):
                    raise Unavailable(
                        f"part {part} of the log is unreadable without {', '.join(sorted(silent))} ({error.message})",
                        hint="nothing was deleted; run the command again when all stores answer",
                    ) from None
                self._earlier[part] = error.message
        return {**self._earlier, newest.part: newest}

    async def _deleted_by_others(self, own: str) -> frozenset[str]:
        """Return the keys that the delete intents of other prune runs name.

        Raises Refused if an intent is unreadable, and Unavailable if too few stores answer.
        """
        marks = await read_marks(self._stores, self._keyring)
        if marks.unreadable_intent:
            raise Refused(
                "cannot read the delete intent of another prune: "
                + ", ".join(key for key in marks.unreadable if key.endswith("-now")),
                hint="nothing was deleted; if this persists and no other prune is running, delete that object by hand",
            )
        if len(marks.listed) < QUORUM or marks.intent_unanswered:
            raise Unavailable(
                "too few stores return the delete intents of other prune runs",
                hint="nothing was deleted; run the command again later",
            )
        return frozenset[str]().union(*(each.keys for each in marks.intents if each.key != own))

    async def _decide(
        self, survey: PruneSurvey, segments: Segments, silent: Mapping[str, str]
    ) -> tuple[PruneSurvey, PruneDecision]:
        """Decide which objects are unneeded, and confirm the kept snapshots by key. If one fails, decide again.

        A kept snapshot can make others redundant, and a listing does not prove that it is complete (invariant 2).
        """
        while True:
            verdict = decide_prune(survey, self._policy, self._clock.now(), fork_bytes=self._fork_bytes)
            unconfirmed = [name for name in verdict.kept if name not in self._confirmed and name not in survey.unusable]
            lost, doubtful = await self._with_missing_packs(unconfirmed)
            no_log = await self._with_missing_log(unconfirmed, segments, survey)
            behind = await self._with_missing_manifest(set(unconfirmed) & set(verdict.heads), survey, silent)
            doubtful |= no_log
            self._confirmed |= set(unconfirmed) - lost - doubtful - set(survey.endangered)
            doubtful -= set(survey.endangered)
            if not (lost or doubtful or behind):
                return survey, verdict
            survey = replace(
                survey,
                unusable={**survey.unusable, **dict.fromkeys(lost, "a pack of it is on no store")},
                endangered={*survey.endangered, *doubtful},
                behind={*survey.behind, *behind},
            )

    async def _with_missing_packs(self, names: Iterable[str]) -> tuple[set[str], set[str]]:
        """Query the packs of these snapshots by key, and return the snapshots that fail, in two sets.

        A snapshot of the first set has a pack that all stores report absent. One of the second has a pack that is not
        known to be on two stores (invariant 7).
        """
        places = {name: packs.ends(self.manifests[name].places) for name in names}
        reaches: dict[str, int] = {}
        for ends in places.values():
            reaches |= {pack: max(end, reaches.get(pack, 0)) for pack, end in ends.items()}
        presence = await self._vault.presence(reaches, enough=QUORUM)
        lost = {name for name, ends in places.items() if any(len(presence[pack].absent) >= STORES for pack in ends)}
        few = {name for name, ends in places.items() if any(len(presence[pack].on) < QUORUM for pack in ends)}
        return lost, few - lost

    async def _with_missing_log(self, names: Iterable[str], segments: Segments, survey: PruneSurvey) -> set[str]:
        """Return the snapshots whose log, from start to stop, is not completely known to be on two stores.

        Queries two kinds of segments by key: the first of each snapshot, because prune deletes the log from its start
        on, and those that fewer than two stores list.
        """
        size, listed = survey.segment_bytes, survey.listed[WAL]
        starts = {part: [segment_start(each[0], size) or 0 for each in own] for part, own in segments.items()}
        needed: dict[str, Sequence[tuple[str, ...]]] = {}
        for name in names:
            summary = survey.summaries[name]
            own = starts.get(summary.part, [])
            first = bisect_right(own, summary.wal_begin - size)
            needed[name] = segments.get(summary.part, ())[first : bisect_left(own, summary.stop)]
        unconfirmed = {parts[0] for parts in needed.values() if parts}
        unconfirmed |= {each for parts in needed.values() for each in parts if _listing_stores(each, listed) < QUORUM}
        presence = await presence_of(self._stores, sorted(unconfirmed), has_one, enough=QUORUM)
        few = {each for each, found in presence.items() if len(found.on) < QUORUM}
        return {name for name, parts in needed.items() if not few.isdisjoint(parts)}

    async def _with_missing_manifest(self, heads: set[str], survey: PruneSurvey, silent: Mapping[str, str]) -> set[str]:
        """Return the revisions among ``heads`` that may not replace an earlier revision yet.

        Their manifest is not intact on every store with a complete listing.
        """
        several = {name for names in by_original(survey.summaries).values() if len(names) > 1 for name in names}
        stores = [store for name, store in self._stores.items() if name not in silent]

        async def reads(name: str) -> bool:
            """Decide whether every store with a complete listing returns this manifest intact."""
            for store in stores:
                body = await store.read(snapshot_key(name))
                if not isinstance(body, bytes):
                    return False
                try:
                    await asyncio.to_thread(decode, name, body, self._keyring)
                except Damaged:
                    return False
            return True

        return {name for name in sorted(heads & several - set(survey.behind)) if not await reads(name)}

    async def _list(self, prefix: str, silent: dict[str, str]) -> Sizes:
        """Return each key under ``prefix`` with its size on each store. Add failing stores to ``silent``."""
        return {seen.key: seen.sizes async for seen in union(self._stores, prefix, self._clock, silent)}

    async def _read_manifests(self, listed: Sizes) -> tuple[dict[str, Summary], dict[str, frozenset[str]], list[str]]:
        """Read the listed manifests, and return their summaries, their pack keys and the unreadable names."""
        unreadable = []
        names = [key.rpartition("/")[2] for key in listed]
        room = asyncio.Semaphore(_MAX_CONCURRENT_MANIFESTS)

        async def read(name: str) -> None:
            """Read one manifest into the cache, or record that it is unreadable."""
            async with room:
                try:
                    self.manifests[name] = await self._vault.manifest(name)
                except NotFound:
                    pass  # deleted after it was listed
                except Unavailable:
                    unreadable.append(name)
                except Damaged:
                    if not await is_stray(self._stores.values(), snapshot_key(name)):
                        unreadable.append(name)

        await asyncio.gather(*(read(name) for name in names if name not in self.manifests))
        found = {name: self.manifests[name] for name in names if name in self.manifests}
        return (
            {name: manifest.summary for name, manifest in found.items()},
            {name: frozenset(manifest.pack_keys()) for name, manifest in found.items()},
            unreadable,
        )


def newest_epoch_start(extent: Extent) -> Lsn:
    """Return the LSN of the first byte of the newest epoch whose slot 0 is on two stores."""
    return extent.found.spans[-1].start if extent.found.spans else extent.start


def _tail(extent: Extent) -> Lsn:
    """Return where the last two segments of a part begin. A reader needs the earlier one if the last is damaged."""
    last = extent.found.segment
    return Lsn(max(last.start - extent.format.segment_bytes, 0) if last else 0)


def _unusable(summary: Summary, extents: Mapping[int, Extent | str]) -> str:
    """Return why the snapshot cannot be recovered, apart from missing packs; "" if it can."""
    extent = extents[summary.part]
    if isinstance(extent, str):
        return f"its part of the log is unreadable: {extent}"
    history = parse_history(extent.timeline, extent.history_files.get(extent.timeline))
    if summary.system_identifier != extent.system_identifier:
        return "it belongs to another database cluster"
    if summary.wal_begin < extent.start:
        return "it needs WAL from before the start of its part of the log"
    if summary.stop > extent.end or not contains(history, summary.timeline, summary.stop):
        return "the log does not include the end of its backup"
    return ""


def _listed_by_too_few(needed: Iterable[str], listed: Sizes, stores: set[str]) -> bool:
    """Decide whether one of the ``needed`` objects is listed by fewer than two of ``stores``.

    The object may still exist there: listings can be stale.
    """
    return any(len(stores & listed.get(key, {}).keys()) < QUORUM for key in needed)


def _listing_stores(one_of: Iterable[str], listed: Sizes) -> int:
    """Count the stores that list a segment under any of its possible keys, ``one_of``."""
    return len({store for key in one_of for store in listed.get(key, ())})


def _incomplete_revisions(
    packs_of: Mapping[str, frozenset[str]], listed: Mapping[str, Sizes], stores: set[str]
) -> set[str]:
    """Return the revisions whose manifest or packs are not listed with one size by all ``stores``.

    Only snapshots with several revisions are examined.
    """
    several = [name for names in by_original(packs_of).values() if len(names) > 1 for name in names]
    return {
        name
        for name in several
        if any(
            not _same_on_all(listed[key.partition("/")[0]].get(key, {}), stores)
            for key in (snapshot_key(name), *packs_of[name])
        )
    }


def _same_on_all(sizes: Mapping[str, int], stores: set[str]) -> bool:
    """Decide whether all ``stores`` list an object, and with the same size."""
    return stores <= sizes.keys() and len({sizes[name] for name in stores}) == 1


def manifest_bytes(survey: PruneSurvey, names: Iterable[str]) -> dict[str, int]:
    """Return the size of each named snapshot's manifest: the largest that a store lists."""
    return {name: max(survey.listed["snapshots"][snapshot_key(name)].values()) for name in names}


def uniform_sizes(survey: PruneSurvey) -> dict[str, int]:
    """Return the sizes of the packs whose listed copies all have the same size."""
    found = {key: set(sizes.values()) for key, sizes in survey.listed["packs"].items()}
    return {key: sizes.pop() for key, sizes in found.items() if len(sizes) == 1}


def total_bytes(survey: PruneSurvey, keys: Sequence[str]) -> int:
    """Add up the listed sizes of these objects over all stores."""
    return sum(sum(survey.listed[key.partition("/")[0]].get(key, {}).values()) for key in keys)
