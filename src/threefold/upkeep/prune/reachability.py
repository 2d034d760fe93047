"""Decides which objects no retained recovery point needs. Pure; this is the safety argument of prune.

An object is *reachable* if a kept snapshot references it, or if it holds log from the start of a kept snapshot on.
An old copy or a pinned snapshot needs only the log up to its own stop (vault/copy_records.py). Prune deletes:

- *Snapshots* that are not pinned, and that the policy does not keep (vault/retention.py).
  An unusable snapshot (one that cannot be recovered) never makes an older one redundant, and is kept itself while
  it is within the retention window. A pack
  counts as lost only if all three stores, queried by key, report it absent. If fewer than two stores are known to hold
  a pack, or a segment between the snapshot's start and stop, the snapshot is *endangered*: it is kept like any other,
  but nothing is deleted on account of it (invariant 7: a timeout is not an absence). The same holds for a snapshot
  in which a scrub has found damage (protect/reports/lost_data.py).
- *Earlier revisions* of a snapshot (vault/revisions.py), once a later revision is usable and complete on every store
  with a complete listing, and its manifest was read back from each of them. So a revision is deleted only from as many
  stores as hold its replacement. Until then all revisions stay. Retention counts them as one snapshot.
- *Packs* that no kept snapshot references. The packs of a snapshot in progress are not referenced yet: they may be
  marked, and are spared if the snapshot is complete when prune deletes (vault/delete_intents.py explains why that is
  safe). Packs as recent as the newest snapshot are not marked, because the next snapshot attempt reuses them.
- *Segments* that no kept snapshot needs, and that end before the protocol's *floor*. A take-over finds
  the newest segment by key, starting from the segment that holds the first byte of the newest epoch
  (quorum/log_walk.py, quorum/segments.py). Without that segment it would depend on a possibly stale listing, and could
  conclude that an epoch ended at its slot 0. So this segment and all later ones stay. The fork point of a new timeline
  may also need earlier log: it is less than one WAL record before the end of the log, and so less than `FORK_BYTES`.
  An earlier part of the log that has only old copies keeps its last segments, without which it cannot be opened.
- *Records* of removed pins, and of gaps that a later record includes.
- *Objects of the application's files* that a newer manifest of their set replaces (pruned_sets.py).
- *Documents with the primary's settings* that a later one had replaced before each stored snapshot (replay_needs.py).

A part of the log with an undecided loss (protect/reports/lost_commits.py) keeps its snapshots, and so its log and its
files. If it has no snapshot, the last part before it that has one stays: that is the last state of its history that can
be recovered. The last snapshot before an open fork (production/open_fork.py) stays too. So does the last one before
changes that no person has accepted (unaccepted_changes.py), with all log after it.

A manifest that was written after another prune's survey may still lose packs to that prune. The process that takes the
snapshot detects this and withdraws it (vault/delete_intents.py), unless it crashes first; a revision is never
withdrawn. So a snapshot makes nothing redundant while another run's delete intent names its manifest or one of its
packs.

Prune does not delete entries, seals, claims, timelines, keys or other documents. The leader trims entries that segments
cover (quorum/trim.py); seals, claims, timelines and keys are never deleted (invariants 4 and 5).

If no store returns a manifest undamaged, the objects that it references are unknown. Then only snapshots are pruned,
until the manifest is repaired or deleted by hand. Neither names nor the order of a listing decide what is old.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import dataclass, field, replace
from datetime import datetime
from typing import Final

from threefold.kernel.lsn import Lsn
from threefold.storage.quorum import object_keys
from threefold.storage.quorum.log_parts import PART_MAX
from threefold.storage.quorum.objects import ZERO_LSN
from threefold.storage.vault.copy_records import CopyRecords
from threefold.storage.vault.manifest import Summary, snapshot_key
from threefold.storage.vault.pack import pack_key
from threefold.storage.vault.retention import RetentionPolicy, kept, window_begin, with_log
from threefold.storage.vault.revisions import by_original, original
from threefold.upkeep.prune.replay_needs import WalNeeds, ends_by_part, first_needed_lsns, unneeded_settings

FORK_BYTES: Final = 2**30  # more than the largest WAL record: 1020 MiB (PostgreSQL: XLogRecordMaxSize)
_FOR_LOSS: Final = "for a loss that is not accepted yet"
_FOR_CHANGE: Final = "for the moment before a change that is not accepted yet"
_FOR_FORK: Final = "for the point at which a copy has left the log"

Sizes = Mapping[str, Mapping[str, int]]  # key → store → bytes


@dataclass(frozen=True, slots=True)
class PruneSurvey:
    """What the stores hold, and which snapshots can be recovered."""

    summaries: Mapping[str, Summary]  # of all readable manifests
    packs_of: Mapping[str, frozenset[str]]  # snapshot → keys of its packs
    unreadable: Collection[str]  # snapshots whose manifest is readable on no store
    unusable: Mapping[str, str]  # snapshot → why it cannot be recovered
    listed: Mapping[str, Sizes]  # prefix → the objects listed under it
    newest_epoch_start: Lsn
    segment_bytes: int
    part: int = 0  # the number of the log's newest part
    behind: Collection[str] = ()  # revisions that are incomplete on a store with a complete listing
    endangered: Collection[str] = ()  # a part is not known to be on two stores, or another prune may be deleting it
    with_loss: Collection[int] = ()  # the parts of the log that have an undecided loss
    open_fork: tuple[int, int] | None = None  # its part and its LSN
    unaccepted_since: datetime | None = None  # the start of the earliest change that no person has accepted
    records: CopyRecords = field(default_factory=CopyRecords)
    tails: Mapping[int, Lsn] = field(default_factory=dict)  # part of the log → where its last segments begin
    allows_gaps: bool = True  # every process knows them


@dataclass(slots=True)
class PruneDecision:
    """What prune keeps and deletes. ``keys``: the objects that nothing needs."""

    kept: dict[str, str] = field(default_factory=dict)  # snapshot → why it is kept
    heads: list[str] = field(default_factory=list)  # of the kept snapshots, the revisions that a recovery uses
    singles: set[str] = field(default_factory=set)  # the kept snapshots after which the log gets or has a gap
    keys: set[str] = field(default_factory=set)
    wal_from: Lsn = ZERO_LSN  # the log is kept from here on
    blocked: str = ""  # why packs and segments were not examined
    held_by_epoch: int = 0  # bytes of log that are kept only because of the protocol's floor


def decide_prune(
    survey: PruneSurvey, policy: RetentionPolicy, now: datetime, *, fork_bytes: int = FORK_BYTES
) -> PruneDecision:
    """Decide which snapshots the retention policy keeps, and which objects no kept snapshot needs.

    The module's docstring gives the rules. Without a usable snapshot, no object is unneeded.
    """
    heads, replaced = _revisions(survey)
    usable = [survey.summaries[name] for name in heads]
    if not usable:
        return PruneDecision(blocked="there is no usable snapshot")
    # An endangered snapshot is kept like any other, but makes no other snapshot redundant. So the policy and the
    # rule for a fork apply twice: to all usable snapshots, and to the sure ones alone.
    sure = [each for each in usable if each.id not in survey.endangered]
    held = _parts_for_losses(survey.with_loss, sure)
    by_policy = kept(sure, policy, now) | kept(usable, policy, now)
    for_loss = {each.id: _FOR_LOSS for each in usable if each.part in held}
    for_fork = _kept_for_fork(survey.open_fork, sure) | _kept_for_fork(survey.open_fork, usable)
    for_change = _kept_for_change(survey.unaccepted_since, sure) | _kept_for_change(survey.unaccepted_since, usable)
    found = PruneDecision(for_fork | for_change | by_policy | for_loss | _pinned(survey, heads))
    found.heads = sorted(found.kept)
    _keep_other_revisions(found, survey, replaced)
    _keep_unusable(found, survey, replaced, window_begin(sure or usable, policy, now))

    # These snapshots need all the log after them. Any other one needs only the log up to its own stop.
    replayed = {*for_fork, *for_change, *kept(sure, with_log(policy), now), *kept(usable, with_log(policy), now)}
    replayed |= {name for name in found.kept if name in survey.unusable or survey.summaries[name].part in held}
    found.kept |= _pinned(survey, survey.summaries.keys() - replaced - found.kept.keys())  # also if it is unusable

    found.keys = {snapshot_key(name) for name in survey.summaries if name not in found.kept}
    if survey.unreadable:
        names = ", ".join(sorted(survey.unreadable))
        found.blocked = f"no store returns an undamaged manifest of {names}, so the packs it references are unknown"
        return found
    found.keys |= _unneeded_packs(survey, found.kept)
    _add_segments(found, survey, _wanted_log(survey, found.kept, replayed), fork_bytes)
    documents = survey.listed.get(object_keys.DOCUMENTS, {})
    found.keys |= unneeded_settings(documents, survey.summaries.values(), survey.part)
    found.keys |= survey.records.outdated
    return found


def _keep_other_revisions(found: PruneDecision, survey: PruneSurvey, replaced: set[str]) -> None:
    """Keep the usable revisions of each kept snapshot that no later revision has ``replaced`` yet."""
    staying = {original(name) for name in found.kept}
    for name in survey.summaries.keys() - replaced - survey.unusable.keys():
        if original(name) in staying:
            found.kept.setdefault(name, "until a later revision is complete on every store")


def _keep_unusable(found: PruneDecision, survey: PruneSurvey, replaced: set[str], window_start: datetime) -> None:
    """Keep the unusable snapshots that are within the retention window, or in a part with an undecided loss."""
    for name, why in survey.unusable.items():
        summary = survey.summaries[name]
        if name in replaced:
            continue
        if summary.stopped > window_start:
            found.kept[name] = f"within the retention window, but not usable: {why}"
        elif summary.part in survey.with_loss:
            found.kept[name] = _FOR_LOSS


def _unneeded_packs(survey: PruneSurvey, staying: Collection[str]) -> set[str]:
    """Return the keys of the packs that none of the ``staying`` snapshots references."""
    needed = {key for name in staying for key in survey.packs_of[name]}
    named = {key for packs in survey.packs_of.values() for key in packs}
    # A pack that no manifest names stays if it is as recent as the newest snapshot: the next attempt reuses it.
    newest_time, _, _ = max(survey.summaries).partition("-")
    young = pack_key(newest_time)
    return {key for key in survey.listed["packs"] if key not in needed and (key in named or key < young)}


def _pinned(survey: PruneSurvey, snapshots: Collection[str]) -> dict[str, str]:
    """Return the pinned ones of these snapshots, each with that reason to keep it."""
    return {each: f"pinned as {', '.join(names)}" for each in snapshots if (names := survey.records.names_of(each))}


def _parts_for_losses(with_loss: Collection[int], sure: Collection[Summary]) -> set[int]:
    """Return each part with an undecided loss, and the parts before it back to one with a ``sure`` snapshot."""
    held: set[int] = set()
    for part in with_loss:
        first = max((each.part for each in sure if each.part <= part), default=0)
        held.update(range(first, part + 1))
    return held


def _kept_for_fork(fork: tuple[int, int] | None, snapshots: Collection[Summary]) -> dict[str, str]:
    """Return the newest snapshot before the part and the LSN ``fork``, if there is one, with the reason to keep it."""
    if fork is None:
        return {}
    part, lsn = fork
    earlier = [each for each in snapshots if each.part == part and each.stop <= lsn]
    if not earlier:
        return {}
    newest = max(earlier, key=lambda each: each.stop)
    return {newest.id: _FOR_FORK}


def _kept_for_change(since: datetime | None, snapshots: Collection[Summary]) -> dict[str, str]:
    """Return the newest snapshot before ``since``, or else the oldest one, with the reason to keep it."""
    if since is None or not snapshots:
        return {}
    oldest_first = sorted(snapshots, key=lambda each: (each.part, each.stop))
    earlier = [each for each in oldest_first if each.stopped <= since]
    return {(earlier or oldest_first[:1])[-1].id: _FOR_CHANGE}


def _wanted_log(survey: PruneSurvey, staying: Collection[str], replayed: Collection[str]) -> WalNeeds:
    """Return the log that the ``staying`` snapshots need. The ``replayed`` ones need all that is left after them."""
    originals = set(map(original, replayed))
    snapshots = [survey.summaries[name] for name in staying]
    if survey.allows_gaps:
        snapshots = [each if original(each.id) in originals else replace(each, is_single=True) for each in snapshots]
    needs = WalNeeds.of(snapshots, survey.part)
    tails = {each.part: survey.tails.get(each.part, ZERO_LSN) for each in needs.singles if each.part < survey.part}
    return replace(needs, begins={**tails, **needs.begins})


def _add_segments(found: PruneDecision, survey: PruneSurvey, wanted: WalNeeds, fork_bytes: int) -> None:
    """Add the unneeded segments to ``found``. Each part of the log is decided separately."""
    usable = found.heads if wanted.singles else ()
    floor = _floor(survey, usable, fork_bytes)
    found.wal_from = min(wanted.begins.get(survey.part, ZERO_LSN), floor)
    staying = replace(wanted, begins={**wanted.begins, survey.part: found.wal_from})
    for key, sizes in survey.listed[object_keys.WAL].items():
        if not staying.needs(key, survey.segment_bytes):
            found.keys.add(key)
        elif not wanted.needs(key, survey.segment_bytes):
            found.held_by_epoch += sum(sizes.values())
    ends = gap_ends_after(survey, found.keys)
    found.singles = {each.id for each in wanted.singles if each.wal_begin < ends.get(each.part, 0)}


def _floor(survey: PruneSurvey, usable: Collection[str], fork_bytes: int) -> Lsn:
    """Return the LSN from which the protocol needs the log.

    No record spans the start of a ``usable`` snapshot, so no fork is before it. That spares a small database months of
    log between its old copies. One more segment stays for a new leader, which compares the WAL before the log's end.
    """
    epoch_start = survey.newest_epoch_start
    starts = [survey.summaries[name].start for name in usable if survey.summaries[name].part == survey.part]
    by_snapshot = min(epoch_start, max(starts, default=0)) - survey.segment_bytes
    return Lsn(max(epoch_start - fork_bytes, by_snapshot, 0))


def gap_ends_after(survey: PruneSurvey, deleted: Collection[str]) -> dict[int, int]:
    """Return where the gaps of each part of the log end once these objects are deleted.

    Deleted log is a gap only if a snapshot before it remains.
    """
    ends: dict[int, int] = dict(survey.records.gap_ends)
    begins = first_needed_lsns(each for name, each in survey.summaries.items() if snapshot_key(name) not in deleted)
    for part, end in ends_by_part(deleted, survey.segment_bytes).items():
        if begins.get(part, end) < end:
            ends[part] = max(end, ends.get(part, 0))
    return ends


def _revisions(survey: PruneSurvey) -> tuple[list[str], set[str]]:
    """Choose for each usable snapshot the revision that a recovery uses.

    Returns the chosen revisions, and all revisions that they make redundant.
    """
    heads = []
    replaced = set()
    for revisions in by_original(survey.summaries).values():
        usable = [name for name in revisions if name not in survey.unusable]
        whole = [name for name in usable if name not in survey.behind and name not in survey.endangered]
        if not usable:
            continue
        head = (whole or usable)[-1]
        heads.append(head)
        if whole:
            replaced |= {name for name in revisions if name < head or name in survey.unusable}
    return heads, replaced


def deletable_now(survey: PruneSurvey, due: Collection[str], locked: Collection[str]) -> set[str]:
    """Return the ``due`` keys that can be deleted although the ``locked`` objects stay.

    A locked manifest keeps its packs and its log: a store never holds a manifest whose packs were deleted there.
    """
    staying = [name for name in survey.summaries if snapshot_key(name) in locked]
    needed = {key for name in staying for key in survey.packs_of[name]}
    log = _wanted_log(replace(survey, part=PART_MAX + 1), staying, replayed=staying)

    def is_needed(key: str) -> bool:
        """Decide whether a snapshot with a locked manifest needs this pack or segment."""
        if key.startswith(f"{object_keys.WAL}/"):
            return log.needs(key, survey.segment_bytes)
        return key in needed

    return {key for key in due if key not in locked and not is_needed(key)}
