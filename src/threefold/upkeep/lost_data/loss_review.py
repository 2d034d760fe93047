"""Brings the record of lost data up to date after a scrub, a verification or a snapshot.

`assess_database` finds out which snapshots and moments are affected by objects that all stores have lost.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from itertools import groupby
from operator import attrgetter
from typing import Final, Protocol

from threefold.kernel.errors import Damaged, NotFound, ThreefoldError, Unavailable, UnknownMasterKey
from threefold.kernel.output.words import plural
from threefold.kernel.parsing.time_text import iso
from threefold.protect.files.restoring.lost_content import assess_set
from threefold.protect.reports.files_beacon import find_agent
from threefold.protect.reports.lost_data import (
    DATABASE,
    FILES,
    INTACT,
    RUN,
    Damage,
    LostPart,
    read_integrity,
    record_integrity,
)
from threefold.protect.snapshot.needed_log import segments_between
from threefold.recover.plan.replay_plan import usable_snapshots
from threefold.storage.files.set_stores import SetStores, stored_sets
from threefold.storage.quorum.object_keys import FORMAT, WAL
from threefold.storage.quorum.recovery_reader import Extent, read_extent
from threefold.storage.quorum.slot_view import Keep
from threefold.storage.quorum.store_status import NEW_LOG_PAGE
from threefold.storage.vault import pack as packs
from threefold.storage.vault.chunk_store import SnapshotCatalogue, Vault
from threefold.storage.vault.manifest import Manifest, Summary, snapshot_key
from threefold.storage.vault.presence import absent_objects, silent_stores
from threefold.storage.vault.revisions import original

_LOG_GAP: Final = "the stores have lost a part of the log after it"
_LOG_REMEDY: Final = (
    "keep the protection service running: it takes a new snapshot. If this stays, try `threefold store unhide`, "
    f"or begin a new log: {NEW_LOG_PAGE}"
)


@dataclass(frozen=True, slots=True)
class LossEvidence:
    """What a command has found (daily_check.py).

    ``lost`` has, by subject, the keys of which no store had an intact copy. ``results`` is recorded as it is.
    ``replaces`` names the commands whose earlier results it has checked again. With ``is_complete``, it has read every
    copy of every object.
    """

    lost: Mapping[str, Collection[str]] = field(default_factory=dict)
    results: Mapping[str, Damage] = field(default_factory=dict)
    replaces: Collection[str] = ()
    is_complete: bool = False


class ConfiguredSet(Protocol):
    """A set of files in the settings."""

    @property
    def name(self) -> str:
        """Return the name of the set."""

    @property
    def standby(self) -> str:
        """Return the standby name of its agent."""


async def review(
    vault: Vault,
    warn: Callable[[str], None],
    evidence: LossEvidence | None = None,
    sets: Collection[ConfiguredSet] = (),
) -> set[str]:
    """Assess the database and each set of files, record the results, and return the subjects with new damage.

    A failure does not fail the command that has done its own work: ``warn`` gets the reason.
    """
    evidence = evidence or LossEvidence()
    try:
        before = await read_integrity(vault.stores, vault.keyring)
        found = {name: INTACT for name, each in before.subjects.items() if each.found_by in evidence.replaces}
        found |= evidence.results
        reported = await _reported_as_stored(vault, sets)
        stored = {FILES + name for name in await stored_sets(vault.stores, vault.clock)}
        if sets:  # forget a set that is neither in the settings nor in the stores
            known = stored | {FILES + each.name for each in sets}
            found |= {name: INTACT for name in before.subjects.keys() - known if name.startswith(FILES)}
        for subject in (DATABASE, *sorted(stored | reported)):
            found[subject] = await _assess(vault, subject, before.of(subject), evidence, was_stored=subject in reported)
        # An unchanged result is left out, because a healer may have recorded a newer one meanwhile.
        if changed := {subject: damage for subject, damage in found.items() if damage != before.of(subject)}:
            await record_integrity(vault.stores, vault.keyring, vault.clock, changed)
    except ThreefoldError as error:
        warn(f"cannot record for `threefold status` whether stored data is lost: {error.message}")
        return set()
    return {subject for subject, damage in changed.items() if damage != INTACT}


async def record_failed_run(vault: Vault, command: str, error: ThreefoldError) -> None:
    """Record that a scrub or a verification could not read what is stored, until a later one can.

    If the stores take no record either, their outage is reported anyway.
    """
    damage = Damage(f"the last {command} could not read what is stored ({error.message})", found_by=command)
    with suppress(ThreefoldError):
        await record_integrity(vault.stores, vault.keyring, vault.clock, {RUN + command: damage})


async def _reported_as_stored(vault: Vault, sets: Collection[ConfiguredSet]) -> set[str]:
    """Return the subjects of the sets of which the agent's beacon counts stored files."""
    names: set[str] = set()
    for standby in {each.standby for each in sets}:
        agent, _ = await find_agent(vault.stores, vault.keyring, standby)
        if agent:
            names.update(each.name for each in agent.sets if each.files)
    return {FILES + each.name for each in sets if each.name in names}


async def _assess(vault: Vault, subject: str, before: Damage, evidence: LossEvidence, *, was_stored: bool) -> Damage:
    """Find out what one subject has lost. If the stores cannot tell, a lost object counts as needed now."""
    lost = evidence.lost.get(subject, ())
    suspects = {*lost} if evidence.is_complete else {*lost, *before.keys}
    try:
        if subject == DATABASE:
            return await assess_database(vault, before, suspects)
        stores = SetStores(vault.stores, vault.keyring, vault.clock, subject.removeprefix(FILES))
        return await assess_set(stores, before, suspects, was_stored=was_stored)
    except Unavailable:
        if not lost:
            return before
        cause = f"no store that answers has an intact copy of {min(lost)}"
        return replace(before, current=cause, keys=tuple(sorted(suspects)))


async def assess_database(vault: Vault, before: Damage, suspects: Collection[str]) -> Damage:
    """Find out what the database has lost. Raises Unavailable if that is unknown.

    ``suspects`` has the keys of objects that may be damaged on every store. All manifests are read only if there is
    a sign of a loss in a sample.
    """
    catalogue = await vault.catalogue()  # first, so that an intact log reaches the end of each of these snapshots
    summaries = catalogue.summaries
    try:
        extent = await read_extent(
            vault.stores, vault.keyring, vault.clock, hurried=True, checks_end=True, keeps=Keep.HEADER
        )
    except UnknownMasterKey:
        raise
    except NotFound:
        return before  # the protection reports that there is no log
    except Damaged as error:
        return await _with_lost_log(vault, before, suspects, f"the log is unreadable ({error.message})")
    if any(_is_beyond(extent, each) for each in summaries):
        return await _with_lost_log(vault, before, suspects, f"the stores have lost the log after {extent.end}")
    if catalogue.unanswered:
        raise Unavailable(f"too few stores return snapshot {catalogue.unanswered[0]}")
    catalogue.records.require_complete()
    search = _Search(vault, extent, frozenset(suspects))
    if catalogue.damaged and not usable_snapshots(summaries, extent):
        return Damage("no snapshot has a readable manifest", keys=tuple(sorted(suspects)))
    if before == INTACT and not suspects and not await search.sample_has_loss(summaries):
        return INTACT
    reasons = await search.reasons(summaries)
    if not reasons:
        return _with_lost_manifest(INTACT, catalogue, suspects)
    summaries = (await vault.catalogue()).summaries  # prune deletes a manifest before what it names
    reasons = await search.without_new_gaps(reasons, summaries)
    snapshots = {original(each.id): reasons[each.id] for each in summaries if each.id in reasons}
    newest = [original(each.id) for each in usable_snapshots(summaries, extent)[-1:] if each.id in reasons]
    current = f"the newest snapshot is not usable, because {snapshots[newest[0]]}" if newest else ""
    damage = Damage(current, tuple(_gone(summaries, reasons)), snapshots, tuple(sorted(search.damaged)))
    return _with_lost_manifest(damage.unless_on(search.silent, "the database"), catalogue, suspects)


async def _with_lost_log(vault: Vault, before: Damage, suspects: Collection[str], cause: str) -> Damage:
    """Add the loss of the log to what is known, which cannot be checked again without it."""
    damage = replace(before, current=cause, keys=tuple(sorted(suspects)), remedy=_LOG_REMEDY, has_fallback=False)
    return damage.unless_on(await silent_stores(vault.stores, [FORMAT]), "the database")


def _is_beyond(extent: Extent, snapshot: Summary) -> bool:
    """Decide whether a snapshot ends after the log. Its WAL was on two stores before its manifest was written."""
    is_same_line = (snapshot.part, snapshot.timeline) == (extent.part, extent.timeline)
    return is_same_line and snapshot.system_identifier == extent.system_identifier and snapshot.stop > extent.end


def _with_lost_manifest(damage: Damage, catalogue: SnapshotCatalogue, suspects: Collection[str]) -> Damage:
    """Add that the newest snapshot has no readable summary, so that a recovery starts from an earlier one."""
    newest = max((each.id for each in catalogue.summaries), default="")
    keys = {snapshot_key(each) for each in catalogue.damaged if each > newest}.intersection(suspects)
    if damage.current or not keys:
        return damage
    current = "the newest snapshot is not usable, because no store has an intact copy of its manifest"
    return replace(damage, current=current, keys=tuple(sorted({*damage.keys, *keys})), has_fallback=True)


def _gone(summaries: Sequence[Summary], reasons: Mapping[str, str]) -> Iterator[LostPart]:
    """Yield, for each part of the log, the period before its first intact snapshot. Later moments can start there.

    A single moment is a period of its own.
    """
    for each in summaries:
        if each.is_single and each.id in reasons:
            yield LostPart(iso(each.stopped), iso(each.stopped), "the stores have lost data of this old copy")
    summaries = [each for each in summaries if not each.is_single]
    for _, of_part in groupby(summaries, attrgetter("part")):
        first = next(of_part)
        if first.id in reasons:
            later = summaries[summaries.index(first) :]
            until = next((iso(each.stopped) for each in later if each.id not in reasons), "")
            reason = "the stores have lost data of the database"
            if reasons[first.id] == _LOG_GAP:
                reason = "the log has a gap in this period, so only the moments before the gap may be recoverable"
            yield LostPart(iso(first.stopped), until, reason)


class _Search:
    """Looks for the lost objects of snapshots. ``damaged`` collects the suspects that exist and affect one."""

    def __init__(self, vault: Vault, extent: Extent, suspects: frozenset[str]) -> None:
        """Prepare the search without sending a request."""
        self.damaged: set[str] = set()
        self.silent: set[str] = set()  # the stores that may still have an absent object
        self._vault = vault
        self._extents: dict[int, Extent | None] = {extent.part: extent}  # by part; None for an unreadable one
        self._suspects = suspects

    async def sample_has_loss(self, summaries: Sequence[Summary]) -> bool:
        """Look with few requests for a loss in the log of each single moment, and in a sample of the snapshots.

        These are the oldest, which a lifecycle rule affects first, the oldest with all its log, and the newest two.
        """
        segments: list[tuple[str, ...]] = []
        for single in (each for each in summaries if each.is_single):
            if (extent := await self._extent_of(single.part)) is None:
                return True
            segments += segments_between(extent, single.wal_begin, single.stop)
        with_log = [each for each in summaries if not each.is_single]
        sample = {each.id: each for each in (*summaries[:1], *with_log[:1], *summaries[-2:])}
        return bool(await self._absent(WAL, segments) or await self.reasons(sample.values()))

    async def reasons(self, summaries: Collection[Summary]) -> dict[str, str]:
        """Return why a snapshot is not usable, by id, for those that have lost something."""
        found = {each.id: await self._lost_packs(each) or await self._lost_log(each) for each in summaries}
        return {snapshot: reason for snapshot, reason in found.items() if reason}

    async def without_new_gaps(self, reasons: Mapping[str, str], summaries: Iterable[Summary]) -> dict[str, str]:
        """Correct the ``reasons`` for the snapshots that a prune has made single moments during the search."""
        changed = {each.id: each for each in summaries if each.is_single and reasons.get(each.id) == _LOG_GAP}
        others = {snapshot: reason for snapshot, reason in reasons.items() if snapshot not in changed}
        return others | await self.reasons(changed.values())

    async def _lost_packs(self, summary: Summary) -> str:
        """Say what the snapshot itself has lost, or return ""."""
        try:
            manifest = await self._vault.any_revision(summary.id)
        except UnknownMasterKey:
            raise
        except (Damaged, NotFound):
            return "the stores have lost its manifest"
        keys = manifest.pack_keys()
        lost = await self._absent(packs.PREFIX, [(key,) for key in keys])
        for key in self._suspects.intersection(keys) - lost:
            if await self._lacks_chunks(manifest, key.rpartition("/")[2]):
                self.damaged.add(key)
                lost.add(key)
        return f"the stores have lost {plural(len(lost), 'object')} with its data" if lost else ""

    async def _lacks_chunks(self, manifest: Manifest, pack: str) -> bool:
        """Decide whether the snapshot needs a chunk of this pack that no answering store has intact."""
        chunks = {name: place for name, place in manifest.known().items() if place.pack == pack}
        for store in self._vault.stores:
            bad = await self._vault.bad_chunks(store, pack, chunks)
            if isinstance(bad, set):
                chunks = {name: chunks[name] for name in bad}
        return bool(chunks)

    async def _lost_log(self, summary: Summary) -> str:
        """Say whether the log that a snapshot needs has a gap, or return ""."""
        reason = "the stores have lost the log that makes it consistent" if summary.is_single else _LOG_GAP
        if (extent := await self._extent_of(summary.part)) is None:
            return reason
        segments = segments_between(extent, summary.wal_begin, summary.stop if summary.is_single else extent.end)
        absent = await self._absent(WAL, segments)
        damaged = self._suspects.intersection(key for keys in segments for key in keys) - absent
        self.damaged |= damaged
        return reason if absent or damaged else ""

    async def _extent_of(self, part: int) -> Extent | None:
        """Read a part of the log once. Returns None if it is damaged."""
        if part not in self._extents:
            vault = self._vault
            try:
                self._extents[part] = await read_extent(
                    vault.stores, vault.keyring, vault.clock, hurried=True, part=part, keeps=Keep.HEADER
                )
            except UnknownMasterKey:
                raise
            except (Damaged, NotFound):
                self._extents[part] = None
                self.silent |= await silent_stores(vault.stores, [FORMAT])
        return self._extents[part]

    async def _absent(self, prefix: str, needed: Iterable[tuple[str, ...]]) -> set[str]:
        """Return the keys of `absent_objects`, and remember the stores that did not answer."""
        absent = await absent_objects(self._vault.stores, prefix, needed)
        self.silent.update(*absent.values())
        return set(absent)
