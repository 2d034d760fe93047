"""Deletes objects that no recovery point needs, in two phases: mark now, delete in a later run after the grace period.

A run first deletes the objects of due marks that are still unneeded, then marks newly unneeded objects. Before it
deletes anything, it writes a *delete intent* to two stores (vault/delete_intents.py has the safety argument) and
surveys the stores again. Objects that have become reachable by then are spared. reachability.py defines reachability.

Objects under a retention lock stay until the lock ends, and so does everything that they reference. Locks are queried
before the intent is written; the mark of a locked object stays for a later run.

Between the two phases, the run repacks packs that hold few live bytes (sparse.py, repack.py), so that the old packs can
be deleted too. For the same reason it compacts the application's files (pruned_sets.py).

Nothing is deleted on a store whose listing is incomplete. At least two stores must list completely. On each store
manifests are deleted first, and packs and segments only when the store no longer lists the deleted manifests: a store
never holds a manifest whose packs were deleted there.

A killed run leaves its delete intent, which a run on the next day removes. The objects of expired file versions are
deleted only while every listing store has the objects that replace them.

The fields of `PruneReport` are those of `threefold prune --json`.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, field, replace
from datetime import datetime
from typing import Final

from threefold.kernel.clock import Clock
from threefold.kernel.crypto.keys import Keyring
from threefold.kernel.crypto.sealed_document import nonce_from
from threefold.kernel.errors import Refused, ThreefoldError, Unavailable
from threefold.kernel.lsn import Lsn
from threefold.kernel.majority import QUORUM, STORES
from threefold.kernel.output import words
from threefold.kernel.output.progress import Progress
from threefold.kernel.process.tasks import cancel_and_wait
from threefold.storage.quorum.object_keys import FILES, WAL
from threefold.storage.quorum.objects import ZERO_LSN
from threefold.storage.stores.store import Locked, ObjectStore, Unknown
from threefold.storage.vault import pack as packs
from threefold.storage.vault.copy_records import gap_record
from threefold.storage.vault.delete_intents import Mark, Marks, encode, read_marks
from threefold.storage.vault.manifest import snapshot_key
from threefold.storage.vault.retention import RetentionPolicy
from threefold.storage.vault.stored_copy_records import sealed_record
from threefold.upkeep.prune.full_stores import Rooms, announce
from threefold.upkeep.prune.mark_times import MarkTimes
from threefold.upkeep.prune.merged_listing import union
from threefold.upkeep.prune.outdated_singles import delete_outdated_singles
from threefold.upkeep.prune.pinning import keep_barriers
from threefold.upkeep.prune.pruned_sets import PrunedSet, by_set, horizon_of
from threefold.upkeep.prune.reachability import FORK_BYTES, PruneSurvey, deletable_now, gap_ends_after
from threefold.upkeep.prune.repack import Repack, RepackReport
from threefold.upkeep.prune.sparse import Thresholds, plan_repack
from threefold.upkeep.prune.surveyor import PREFIXES, Surveyor, SurveyResult, manifest_bytes, total_bytes, uniform_sizes
from threefold.upkeep.prune.unaccepted_changes import UnacceptedChange, read_unaccepted

# Keys per delete request. The intent is checked before each batch, and some stores delete the keys one by one, so this
# bounds how long after the check a delete can happen.
_BATCH: Final = 100
_HANG_S: Final = 2.0
_MAX_CONSECUTIVE_HANGS: Final = 3
_INTENT_UNCONFIRMED: Final = (
    "cannot confirm that this run may still delete: it was suspended too long, or fewer than two stores answer"
)
_MAX_CONCURRENT_LOCK_QUERIES: Final = 16


@dataclass(slots=True)
class PruneReport:
    """What a prune run has marked, deleted and kept. Byte counts are totals over all stores."""

    dry_run: bool
    kept: Mapping[str, str] = field(default_factory=dict)
    wal_from: Lsn = ZERO_LSN
    single_moments: list[str] = field(default_factory=list)  # the kept snapshots that keep only their own log
    marked: list[str] = field(default_factory=list)
    marked_bytes: int = 0
    waiting: int = 0  # marked earlier, still within the grace period
    due: list[str] = field(default_factory=list)  # dry run only: would be deleted
    deleted: dict[str, int] = field(default_factory=dict)  # store → objects
    freed_bytes: int = 0
    spared: list[str] = field(default_factory=list)  # marked, but needed again
    locked: dict[str, datetime] = field(default_factory=dict)  # due, but under a retention lock until this time
    waits_for_locked: int = 0  # due, but referenced by a locked manifest
    held: dict[str, list[str]] = field(default_factory=dict)  # store → keys that the store did not delete
    away: dict[str, str] = field(default_factory=dict)  # store → why it was skipped or only partly processed
    repack: RepackReport = field(default_factory=RepackReport)
    files: dict[str, PrunedSet] = field(default_factory=dict)  # by the name of the set
    full: list[str] = field(default_factory=list)  # the stores that are full after the run
    # store → the seconds until a delete frees room there; None if the store does not tell, or never frees it
    frees_after_s: dict[str, float | None] = field(default_factory=dict)
    unaccepted: list[UnacceptedChange] = field(default_factory=list)
    notes: list[str] = field(default_factory=list)

    def explain_what_stays(self, seen: SurveyResult) -> None:
        """Add notes that say why objects are kept, and on which stores nothing is deleted."""
        if seen.verdict.blocked:
            self.notes.append(f"packs and segments are kept: {seen.verdict.blocked}")
        if seen.verdict.held_by_epoch:
            self.notes.append(
                f"{words.size(seen.verdict.held_by_epoch)} of log are kept because the protection service's epoch "
                "began before them: a prune can delete them after the next epoch has begun"
            )
        self.notes += [
            f"{name} does not list all objects ({why}): nothing is deleted there" for name, why in seen.away.items()
        ]


async def _always_members() -> None:
    """Stand in for the membership check if the caller gives none: never report a change."""
    return


class Prune:
    """One prune run."""

    def __init__(  # noqa: PLR0913 - options with defaults, given by name
        self,
        stores: Mapping[str, ObjectStore],
        keyring: Keyring,
        clock: Clock,
        progress: Progress,
        policy: RetentionPolicy,
        *,
        fork_bytes: int = FORK_BYTES,
        repack: Thresholds | None = None,
        still_members: Callable[[], Awaitable[None]] = _always_members,
        file_sets: Collection[str] = (),
        boot: str = "",
        rooms: Rooms | None = None,
        allows_gaps: bool = True,
        accept: Collection[str] = (),
    ) -> None:
        """Prepare a run that keeps what ``policy`` requires.

        ``repack`` None disables repacking. ``file_sets`` names the sets in the settings; other sets keep all their
        versions. ``rooms`` says which stores are too full for a repack.

        ``boot`` identifies the monotonic clock (mark_times.py). Without ``allows_gaps``, old copies keep all log.
        ``accept`` is the setting that accepts changes (unaccepted_changes.py).

        ``still_members`` raises Unavailable if the membership has changed. After such a change, a process that queries
        two of the new stores could miss an intent that is only on two of the old ones.
        """
        self._stores = stores
        self._keyring = keyring
        self._clock = clock
        self._progress = progress
        self._policy = policy
        self._thresholds = rooms.fitted(repack) if rooms and repack else repack
        self._still_members = still_members
        self._file_sets = file_sets
        self._accept = accept
        self._times = MarkTimes(clock, boot)
        self._rooms = rooms or Rooms()
        self._surveyor = Surveyor(
            stores, keyring, clock, progress, policy, fork_bytes=fork_bytes, allows_gaps=allows_gaps
        )

    async def run(self, *, dry_run: bool = False) -> PruneReport:
        """Delete the unneeded objects whose grace period is over, repack, and mark newly unneeded objects.

        Raises Unavailable if fewer than two stores list completely, and Refused if a listing contradicts a mark.
        """
        marks = await read_marks(self._stores, self._keyring)
        unaccepted = await read_unaccepted(self._stores, self._keyring, self._clock, self._file_sets, self._accept)
        self._surveyor.unaccepted_since = min((each.since for each in unaccepted if not each.only_set), default=None)
        seen = await self._surveyor.survey()
        report = PruneReport(dry_run, seen.verdict.kept, seen.verdict.wal_from, away=dict(seen.away))
        report.unaccepted = unaccepted
        report.notes += [each.note for each in unaccepted]
        report.single_moments = sorted(seen.verdict.singles)
        await self._check_listings(marks.marks, seen)
        postdated = list(filter(self._times.is_postdated, marks.marks))
        superseded = [*_superseded(marks.marks), *postdated]
        if not dry_run:
            await self._remove_leftovers(marks, superseded)
            await keep_barriers(self._stores, marks, seen.survey.records)
            listing = {name: store for name, store in self._stores.items() if name not in seen.away}
            await delete_outdated_singles(listing, self._keyring, self._clock, self._policy)
        marks.marks = [mark for mark in marks.marks if mark not in postdated]
        active_marks = [mark for mark in marks.marks if mark not in superseded]
        due = [mark for mark in active_marks if self._times.age(mark) >= self._policy.grace]
        report.waiting = sum(len(mark.keys) for mark in active_marks if mark not in due)
        report.explain_what_stays(seen)
        for mark in due:
            if dry_run:
                report.due += sorted(await self._deletable(mark.keys & seen.verdict.keys, seen.survey, report))
            else:
                if report.away.keys() == self._stores.keys():
                    break  # no store can be pruned now: a later run continues
                expired = [each.key for each in marks.intents if each.id == mark.id and self._times.is_expired(each)]
                await self._process_mark(mark, expired, seen, report)
        if dry_run:
            report.freed_bytes = total_bytes(seen.survey, report.due)
        if self._thresholds is not None and not seen.verdict.blocked:
            seen = await self._repack(self._thresholds, seen, report.repack, dry_run=dry_run)
        if seen.survey.listed[FILES]:
            seen = await self._expire_files(seen, report)
        report.marked = sorted(seen.verdict.keys - marks.marked_keys())
        report.marked_bytes = total_bytes(seen.survey, report.marked)
        if report.marked and not dry_run:
            kept = tuple(sorted(seen.verdict.kept))
            await self._put(self._times.dated(self._times.new_id(), frozenset(report.marked), kept))
        return report

    async def _check_listings(self, marks: Sequence[Mark], seen: SurveyResult) -> None:
        """Raise Refused if a store holds, but does not list, a snapshot that an earlier run kept."""
        for name in {name for mark in marks for name in mark.kept}:
            key = snapshot_key(name)
            if key in seen.survey.listed["snapshots"]:
                continue
            for store_name, store in self._stores.items():
                if store_name not in seen.away and isinstance(await store.read(key, length=1), bytes):
                    raise Refused(
                        f"{store_name} holds {key} but does not list it: its listing is incomplete",
                        hint="nothing was deleted; if this persists, replace the store: its listing is unreliable",
                    )

    # --- deleting ---

    async def _process_mark(
        self, mark: Mark, expired: Sequence[str], before: SurveyResult, report: PruneReport
    ) -> None:
        """Delete the objects of one due mark that are still unneeded, then remove or narrow the mark.

        The order makes this safe: write a delete intent, survey again, and delete only what both surveys find unneeded.
        ``before`` is the first survey. ``expired`` holds the keys of old intents for this mark that no run uses.
        """
        intent_keys = list(expired)
        due = mark.keys & before.verdict.keys
        candidates = frozenset(await self._deletable(due, before.survey, report))
        to_delete = frozenset[str]()
        undecided = mark.keys & before.files.undecided
        if candidates:
            self._progress.step("prune-delete", "deleting what was marked", total=len(candidates), unit="objects")
            first_intent = intent = await self._write_intent(mark, candidates)
            intent_keys.append(first_intent.key)
            try:
                seen = await self._surveyor.survey(own=first_intent.key)
                to_delete = candidates & seen.verdict.keys
                undecided |= candidates & seen.files.undecided
                if to_delete and to_delete != candidates:
                    intent = await self._write_intent(mark, to_delete)
                await self._record_gaps(seen.survey, to_delete)
            except ThreefoldError:
                await self._delete_everywhere(sorted({first_intent.key, intent.key}))  # nothing was deleted by them
                raise
            errors = await self._delete_on_available_stores(to_delete, seen, report, intent)
            if intent is not first_intent or not to_delete:
                # Remove the first intent: it also names the spared objects, and scrub and store fill do not copy
                # objects that an intent names. Remove it only now: a process that listed the intents before the
                # narrower one was written must still find the first one, or see that the objects are deleted.
                await self._delete_everywhere([first_intent.key])
                intent_keys = [*expired, intent.key] if to_delete else list(expired)
            if errors:
                raise errors[0]
        waiting = (due - candidates) | undecided
        spared = mark.keys - to_delete - waiting - self._already_deleted(mark, before.survey)
        report.spared += sorted(spared)
        unsure = report.away or any(set(keys) & mark.keys for keys in report.held.values())
        has_locked = not report.locked.keys().isdisjoint(mark.keys)
        if unsure or waiting or has_locked:  # the remaining objects still need a mark
            if intent_keys != list(expired):
                await self._delete_everywhere(expired)  # otherwise every run would leave one more intent
            if not spared or not await self._put_narrower_mark(mark, spared, report):
                return
        # Remove the intents before their mark: an intent without a mark stays until `_remove_leftovers` removes it a
        # day later. After an unanswered delete the intents stay, because the store may still execute the request.
        await self._delete_everywhere([] if unsure else intent_keys)
        await self._delete_everywhere([mark.key])

    async def _delete_on_available_stores(
        self, to_delete: frozenset[str], seen: SurveyResult, report: PruneReport, intent: Mark
    ) -> list[BaseException]:
        """Delete the objects on all stores that list completely, in parallel, and return the errors."""
        report.away |= seen.away
        available = [store for name, store in self._stores.items() if name not in report.away]
        deleting = (self._delete(store, to_delete, seen.survey, report, intent) for store in available)
        # Wait for all stores before an error is raised, so that no delete continues in the background.
        ended = await asyncio.gather(*deleting, return_exceptions=True)
        return [error for error in ended if error is not None]

    async def _put_narrower_mark(self, mark: Mark, spared: frozenset[str], report: PruneReport) -> bool:
        """Write a mark of the same time without the ``spared`` objects, and return whether two stores have it.

        If a spared object becomes unneeded later, a new mark gives it a full grace period.
        """
        rest = replace(mark, id=self._times.new_id(), keys=mark.keys - spared)
        try:
            await self._put(rest)
        except Unavailable:
            report.notes.append(f"{mark.key} still lists the spared objects: it could not be replaced on two stores")
            return False
        return True

    async def _write_intent(self, mark: Mark, keys: frozenset[str]) -> Mark:
        """Write a delete intent for ``keys`` to two stores. Raises Unavailable."""
        intent = self._times.dated(mark.id, keys, mark.kept, self._clock.new_id()[:8])
        await self._put(intent)
        return intent

    async def _record_gaps(self, survey: PruneSurvey, to_delete: frozenset[str]) -> None:
        """Write to two stores where deleting these objects leaves gaps in the log. Raises Unavailable.

        An equal record is no reason to skip that: a killed run may have left it on one store.
        """
        ends = gap_ends_after(survey, to_delete)
        if ends and not to_delete.isdisjoint(survey.listed[WAL]):
            key, content = gap_record(self._times.new_id(), ends)
            await announce(self._stores, key, sealed_record(key, content, self._keyring, self._clock))

    async def _delete_everywhere(self, keys: Sequence[str]) -> None:
        """Ask every store to delete these marks or intents, and ignore the answers."""
        if not keys:
            return
        for store in self._stores.values():
            await store.delete(keys)

    async def _remove_leftovers(self, marks: Marks, superseded: Sequence[Mark]) -> None:
        """Remove superseded marks, and expired intents whose run ended before it removed them."""
        keys = [mark.key for mark in superseded]
        if marks.listed == self._stores.keys():
            mark_keys = {mark.key for mark in marks.marks} | {*marks.unreadable, *marks.silent}
            orphans = [each for each in marks.intents if replace(each, sentence="").key not in mark_keys]
            # An intent without a mark may still be in use: a third run can have removed the mark. So only expired ones
            # go.
            keys += [each.key for each in orphans if self._times.is_expired(each)]
        await self._delete_everywhere(keys)

    async def _deletable(self, due: frozenset[str] | set[str], survey: PruneSurvey, report: PruneReport) -> set[str]:
        """Return the due keys that can be deleted now: not locked, and not referenced by a locked manifest.

        The locks that were found are added to ``report``.
        """
        for key, until in (await self._locked(due, survey)).items():
            report.locked[key] = max(until, report.locked.get(key, until))
        free = deletable_now(survey, due, report.locked.keys() & due)
        report.waits_for_locked += len(due - free - report.locked.keys())
        return free

    async def _locked(self, keys: Collection[str], survey: PruneSurvey) -> dict[str, datetime]:
        """Return those of ``keys`` that are under a retention lock, each with the time its last lock ends."""
        now = self._clock.now()
        room = asyncio.Semaphore(_MAX_CONCURRENT_LOCK_QUERIES)
        found: dict[str, datetime] = {}

        async def ask(key: str, name: str) -> None:
            """Query the lock of ``key`` on the store ``name``, and record it if it has not ended."""
            async with room:
                until = await self._stores[name].locked_until(key)
            # If the store does not answer, the delete request will show whether the object is locked.
            if isinstance(until, datetime) and until > now:
                found[key] = max(until, found.get(key, until))

        sizes = {key: survey.listed[key.partition("/")[0]].get(key, {}) for key in keys}
        await asyncio.gather(*(ask(key, name) for key in sorted(keys) for name in sizes[key]))
        return found

    def _already_deleted(self, mark: Mark, survey: PruneSurvey) -> set[str]:
        """Return the keys of the mark that no store lists."""
        return {key for key in mark.keys if not any(key in keys for keys in survey.listed.values())}

    async def _delete(
        self, store: ObjectStore, to_delete: frozenset[str], survey: PruneSurvey, report: PruneReport, intent: Mark
    ) -> None:
        """Delete the objects ``to_delete`` on one store, manifests first, and record the result in ``report``.

        Stops early if the store does not answer, if the intent is not valid, or if the store still lists a deleted
        manifest.
        """
        name = store.name
        for prefix in PREFIXES:
            sizes = survey.listed[prefix]
            holding = sorted(key for key in to_delete if name in sizes.get(key, {}))
            why = await self._request_deletes(store, holding, report, intent) if holding else ""
            silent: dict[str, str] = {}
            remaining = set[str]()
            if holding:
                listed = union({name: store}, prefix, self._clock, silent)
                remaining = {seen.key async for seen in listed if seen.key in to_delete}
            if silent:
                report.away |= silent
                return
            gone = [key for key in holding if key not in remaining]
            if gone:
                report.deleted[name] = report.deleted.get(name, 0) + len(gone)
            report.freed_bytes += sum(sizes[key][name] for key in gone)
            if why:
                if name not in report.away:
                    report.notes.append(f"{name}: {why}; a later run continues there")
                report.away[name] = why
                return
            if remaining:
                if held := remaining - report.locked.keys():
                    report.held.setdefault(name, []).extend(sorted(held))
                if prefix == "snapshots":
                    return  # the store still lists these manifests, so it keeps the packs and segments they reference

    async def _request_deletes(self, store: ObjectStore, keys: Sequence[str], report: PruneReport, intent: Mark) -> str:
        """Send the delete requests. Returns why it stopped early, or "" if all were sent.

        The caller lists the store afterwards to see what was deleted.
        """
        in_a_row = 0
        for at in range(0, len(keys), _BATCH):
            batch = keys[at : at + _BATCH]
            if not await self._intent_is_valid(intent):
                return _INTENT_UNCONFIRMED
            if await store.delete(batch) is None:
                in_a_row = 0
            else:
                # A store may refuse the whole batch because of one locked object: delete the keys one by one.
                for key in batch:
                    if not await self._intent_is_valid(intent):
                        return _INTENT_UNCONFIRMED
                    sent_at = self._clock.monotonic()
                    answer = await store.delete([key])
                    if isinstance(answer, Locked):
                        report.locked[key] = answer.until
                    # A store that refuses one key quickly may still delete the next. A store that hangs on every key
                    # would use up the twelve hours, so the run stops there after a few.
                    hung = isinstance(answer, Unknown) and self._clock.monotonic() - sent_at >= _HANG_S
                    in_a_row = in_a_row + 1 if hung else 0
                    if isinstance(answer, Unknown) and in_a_row >= _MAX_CONSECUTIVE_HANGS:
                        return f"it does not answer delete requests ({answer.reason})"
            self._progress.advance(len(batch))
        return ""

    async def _intent_is_valid(self, intent: Mark) -> bool:
        """Decide whether this run may still delete: its intent is recent and still on two stores.

        The membership must be unchanged too. This is checked before every delete request. The process may have been
        suspended, without its clock showing it, and another run may have removed the intent.
        """
        if not self._times.is_valid(intent):
            return False
        try:
            await self._still_members()
        except Unavailable:
            return False
        pending = {asyncio.create_task(store.read(intent.key, length=1)) for store in self._stores.values()}
        on = 0
        try:
            while pending and on < QUORUM:  # does not wait for the slowest store
                done, pending = await asyncio.wait(pending, return_when=asyncio.FIRST_COMPLETED)
                on += sum(isinstance(each.result(), bytes) for each in done)
        finally:
            await cancel_and_wait(*pending)
        return on >= QUORUM

    # --- repacking ---

    async def _repack(
        self, thresholds: Thresholds, seen: SurveyResult, report: RepackReport, *, dry_run: bool
    ) -> SurveyResult:
        """Repack sparse packs, then survey again: the old packs are then unneeded."""
        survey = seen.survey
        heads = {name: self._surveyor.manifests[name] for name in seen.verdict.heads}
        pinned = {
            pack for name in seen.verdict.kept.keys() - heads.keys() for pack in self._surveyor.manifests[name].packs()
        }
        plan = await asyncio.to_thread(
            plan_repack, heads, uniform_sizes(survey), pinned, manifest_bytes(survey, heads), thresholds
        )
        copies = len(self._stores)
        written_bytes = plan.copied + sum(manifest_bytes(survey, plan.snapshots).values())
        report.packs = [each.pack for each in plan.packs]
        report.snapshots = list(plan.snapshots)
        report.copied_bytes = plan.copied * copies
        report.won_bytes = plan.won * copies
        if not plan.packs:
            return seen
        old = [*map(packs.pack_key, report.packs), *map(snapshot_key, plan.snapshots)]
        until = await self._locked(old, survey)
        report.locked_until = max(until.values(), default=None)
        if seen.away or copies < STORES:
            lack = f"{', '.join(seen.away)} does not list all objects" if seen.away else "one is being replaced"
            report.put_off = f"repacking needs all three stores, and {lack}"
        elif full := self._rooms.too_small_for(written_bytes):
            report.put_off = f"the new packs do not fit on {', '.join(full)}"
        if dry_run or report.put_off:
            return seen
        done = await Repack(self._stores, self._keyring, self._clock, self._progress).run(plan, heads)
        report.packs = done.packs
        report.revised = done.revised
        report.left = done.left
        report.put_off = done.stopped
        report.copied_bytes = done.copied * copies
        dead_bytes = sum(each.dead for each in plan.packs if each.pack in done.packs)
        # If the repack stopped early, some manifests still name the old packs, so nothing is saved until a later run.
        report.won_bytes = 0 if done.stopped else dead_bytes * copies
        return await self._surveyor.survey()

    async def _expire_files(self, seen: SurveyResult, report: PruneReport) -> SurveyResult:
        """Drop the versions of files that no stored snapshot needs, then survey again."""
        if report.deleted:
            seen = await self._surveyor.survey()
        deleted = set(report.due)
        snapshots = [each for name, each in seen.survey.summaries.items() if snapshot_key(name) not in deleted]
        has_all_stores = not seen.away and len(self._stores) == STORES
        repack = self._thresholds is not None and has_all_stores and not self._rooms.full()
        stores_with_room = len(self._stores) - len(self._rooms.too_small_for(0))
        takes_manifest = bool(report.deleted) or stores_with_room >= QUORUM
        for name in sorted(by_set(seen.survey.listed[FILES])):
            if name not in self._file_sets:
                report.files[name] = PrunedSet("all versions: the set is not in the settings")
            elif any(each.only_set in {"", name} for each in report.unaccepted):
                report.files[name] = PrunedSet("all versions", put_off="a change is not accepted yet")
            elif seen.verdict.blocked:
                report.files[name] = PrunedSet("all versions", put_off=seen.verdict.blocked)
            elif not takes_manifest:
                report.files[name] = PrunedSet("all versions", put_off="the stores have no room for a new manifest")
            else:
                self._progress.step("prune-files", f"compacting the files of {name}", unit="objects")
                report.files[name] = await self._surveyor.file_sets.expire(
                    name, horizon_of(snapshots), self._still_members, repack=repack, dry_run=report.dry_run
                )
        if any(each.compacted for each in report.files.values()):
            seen = await self._surveyor.survey()
        report.notes += [
            f"replaced objects of the files of {name} are kept: {why}" for name, why in seen.files.why.items()
        ]
        return seen

    # --- marks ---

    async def _put(self, mark: Mark) -> None:
        """Write a mark or an intent to at least two stores. Raises Unavailable."""
        body = encode(mark, self._keyring, nonce_from(self._clock.new_id()))
        await announce(self._stores, mark.key, body)


def _superseded(marks: Sequence[Mark]) -> list[Mark]:
    """Return the marks that another mark of the same time, with a part of their keys, replaces.

    `_process_mark` writes such a replacement to remove the spared keys.
    """
    return [mark for mark in marks if any(other.at == mark.at and other.keys < mark.keys for other in marks)]
