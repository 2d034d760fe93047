"""Appends batches to a set's journal, keeps the agent's view of the stored files, and starts compactions.

Up to three batches are read at the same time, one for each `Lane`, and any of them can be sent first. An older read
must not replace a newer version, nor name a chunk that prune may delete. So each entry tells the open batches what it
has changed, and `JournalRecorder.append` drops the reads that were overtaken, which are then repeated.

A new branch does not inherit from the lines that a clone has written (`foreign_lines`). A clone has the timeline and
the recoveries of its original. If it leads a part of the log, and the original then leads the next one, only the folder
shows which earlier line is the original's: it has files exactly as that line stored them.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import AsyncIterator, Callable, Iterable, Iterator
from contextlib import asynccontextmanager, contextmanager
from dataclasses import replace
from enum import Enum, auto
from typing import Final, NamedTuple

from threefold.kernel.errors import ThreefoldError, Unavailable
from threefold.kernel.process.tasks import cancel_and_wait
from threefold.kernel.report import log_event
from threefold.protect.files.reporting.gaps import GapBook
from threefold.protect.files.reporting.set_observations import SetObservations
from threefold.protect.files.restoring.parents import read_parents
from threefold.protect.files.sources.file_source import FileSource, Stat
from threefold.protect.files.sources.folder_source import FolderSource
from threefold.protect.files.sources.path_changes import PathChange
from threefold.protect.files.storing.batch import Batch, PathRead, ReadContext, time_of_change
from threefold.protect.files.storing.stored import StoredFiles
from threefold.protect.files.watching.observer import ObservedPrimary, ProtectedSet
from threefold.storage.files import set_keys
from threefold.storage.files.catalogue import Catalogue, LostListError
from threefold.storage.files.choice import NO_LIMIT, SHORTLY_US, Lineage, Moment, new_branch
from threefold.storage.files.compaction import compact
from threefold.storage.files.file_version import Kind, Version, decode, encode
from threefold.storage.files.journal_writer import JournalWriter, begin_run
from threefold.storage.files.pack_writer import Packer
from threefold.storage.files.set_objects import NEVER_SCANNED, Completeness, JournalEntry, Unstored
from threefold.storage.files.single_files import SingleStores, begin_stream
from threefold.storage.quorum.log_parts import line_of, timeline_of
from threefold.storage.vault.uploads import Uploads

# A manifest has all versions, so a larger set writes one less often. The upper limit bounds what a recovery reads.
JOURNAL_ENTRIES: Final = (500, 4000)
_FILES_PER_ENTRY: Final = 250
_JOURNAL_BYTES: Final = 512 * 2**20
_COMPACTION_RETRY_S: Final = 60.0


class Lane(Enum):
    """The task of the keeper that an entry comes from. Only a round makes commits wait."""

    ROUND = auto()
    BACKLOG = auto()
    DEFERRED = auto()  # open and busy files


class SetProgress(NamedTuple):
    """How far the set is completely stored, as an entry records it.

    Every change from before the WAL position ``up_to`` and the time ``known_us`` is stored. ``pending`` counts the
    known changes that are not, and ``unstored`` names the first such paths. The fields are as in `Completeness` and
    `JournalEntry`.
    """

    up_to: int
    pending: int
    known_us: int
    unstored: tuple[Unstored, ...]


class JournalRecorder:
    """Writes the entries of one run, and keeps ``stored`` equal to what the entries that were sent say.

    ``completeness`` is that of the last entry. ``summary`` describes the journal at the start of the run, and
    ``last_change_ns`` is the newest ctime that the stores had then. ``gaps`` has the notices that the entries take
    along. ``lost`` has the keys of lost entries and manifests, until this run has stored every file again.
    """

    def __init__(
        self,
        protected: ProtectedSet,
        primary: ObservedPrimary,
        condition: SetObservations,
        catalogue: Catalogue,
        writer: JournalWriter,
    ) -> None:
        """Continue from the loaded ``catalogue``, as seen from the primary's part and timeline.

        The stored versions are not trusted if the set asks to store all files again, or if the catalogue has losses.
        """
        moment = Moment(primary.part, primary.timeline)
        self.writer = writer
        branches = catalogue.summary.branches
        trusted = not (protected.store_all or catalogue.lost)
        lineage = Lineage(branches, moment) if len(branches) > 1 else None
        self.stored = StoredFiles(catalogue.table, lineage, writer.run, trusted=trusted)
        self.completeness = catalogue.summary.completeness[moment.line]
        self.last_change_ns = 0
        self.summary = catalogue.summary
        self.gaps = GapBook(
            name=protected.name,
            location=protected.location,
            accept=protected.accept,
            summary=self.summary,
            run=writer.run,
            line=moment.line,
        )
        self._unstored = catalogue.summary.unstored.get(moment.line, ())
        self._parents = catalogue.summary.parents
        self._set = protected
        self._primary = primary
        self._condition = condition
        self.lost = catalogue.lost
        self._batches: list[Batch] = []
        self._sent_at: deque[tuple[int, float]] = deque()
        self._entries = catalogue.entries
        self._bytes = 0
        self._proof_due_us = NO_LIMIT  # see `record_gaps`
        self._compaction: asyncio.Task[None] | None = None

    @property
    def settled(self) -> bool:
        """Return whether every entry that was sent is on two stores."""
        return self.writer.settled == self.writer.sent

    @property
    def known_us(self) -> int:
        """Return the time up to which the earlier runs have stored every change, or 0 if there is none.

        An earlier build did not record that time. The ctime of its newest file is then the best evidence.
        """
        if self.summary.known_us or self.completeness.pending or not self.last_change_ns:
            return min(self.summary.known_us, self._primary.now_us())
        began_us = min(each.began_us for each in self.summary.branches.values())
        return min(max(began_us, self.last_change_ns // 1000 + self._primary.ahead_us), self._primary.now_us())

    @property
    def unsettled_since(self) -> float | None:
        """Return the monotonic time of sending of the oldest entry that is not on two stores, or None if all are."""
        while self._sent_at and self._sent_at[0][0] <= self.writer.settled:
            self._sent_at.popleft()
        return self._sent_at[0][1] if self._sent_at else None

    @contextmanager
    def batch(self, reading: ReadContext, uploads: Uploads) -> Iterator[Batch]:
        """Open an empty batch for one entry. While it is open, it learns what the other entries change.

        At the exit, a thread that still reads into the batch is told to stop, and prune may delete the packs of an
        unsent one.
        """
        batch = Batch(reading, self.writer.packer(uploads))
        self._batches.append(batch)
        try:
            yield batch
        finally:
            batch.cancelled = True
            self._batches = [each for each in self._batches if each is not batch]
            self.writer.discard(batch.packer)
            uploads.missing.clear()

    def comparing(self, batch: Batch, trees: Iterable[bytes]) -> None:
        """Tell the other open batches that the round of ``batch`` begins to compare these trees with the stored files.

        What they have read there may be from before that comparison, which does not know of their reads.
        """
        for other in self._batches:
            if other is not batch:
                other.compared.update(trees)

    async def append(
        self, batch: Batch, uploads: Uploads, lane: Lane, progress: Callable[[Lane], SetProgress]
    ) -> list[PathChange]:
        """Send a batch to the journal as an entry, if it says anything new, and return the changes to read again.

        Those are the changes whose reads another entry has overtaken. The batch's packs are on two stores before the
        entry is sent, but the call does not wait for the entry itself. ``progress`` returns how far the set is stored
        with this entry. Raises Fenced.
        """
        entry, own_pack = await batch.packer.entry(JournalEntry())
        await uploads.settle()
        await self.writer.wait_for_room()
        # Nothing is awaited from here on, so the entry is checked against exactly the entries before it.
        again = batch.drop_overtaken()
        self._note_unreadable(batch)
        if lane is Lane.ROUND:
            for other in self._batches:
                if other is not batch:  # it may have read a file that is gone by now
                    other.replaced.update(batch.examined)
        records = self._record(batch)
        up_to, pending, known_us, unstored = progress(lane)
        # The set is not complete beyond the changes that have to be read again.
        up_to = min([up_to, *(each.stamp.after for each in again)])
        known_us = min([known_us, *(each.stamp.earliest_us for each in again)])
        # Until the first scan is stored, no time is known, and `pending` is that of the previous run.
        is_healed = bool(self.lost and known_us and not pending)
        if records or is_healed or self._has_news(pending, unstored):
            healed: tuple[tuple[str, int], ...] = ()
            if is_healed:
                healed = tuple((key, self._primary.now_us()) for key in self.lost)
                self.lost = []
            now = Completeness(self.completeness.line, up_to, pending)
            entry = JournalEntry(
                records, entry.chunks, entry.containers, completeness=(now,), healed=healed, unstored=unstored
            )
            self._send(replace(entry, known_us=known_us), own_pack, batch.packer)
        return again

    def _has_news(self, pending: int, unstored: tuple[Unstored, ...]) -> bool:
        """Decide whether an entry is needed even without versions, given the pending changes and unstored paths."""
        before = self.completeness.pending
        is_first_scan = before < 0 <= pending  # `NEVER_SCANNED` is negative
        backlog_began_or_ended = bool(pending) != bool(before)
        named_now = [each for each in unstored if each.pending]
        named_before = [each for each in self._unstored if each.pending]
        return named_now != named_before or self.gaps.has_news or backlog_began_or_ended or is_first_scan

    async def append_content(self, batch: Batch, uploads: Uploads) -> None:
        """Store an entry that has only the chunks of a batch, and wait until it is on two stores. Raises Fenced."""
        entry, own_pack = await batch.packer.entry(JournalEntry())
        await uploads.settle()
        await self.writer.wait_for_room()
        self._send(replace(entry, completeness=(self.completeness,), unstored=self._unstored), own_pack, batch.packer)
        await self.writer.wait_for_slots(self.writer.sent)

    async def record_gaps(self, progress: Callable[[], SetProgress]) -> None:
        """Send an entry without files if the gaps, or the paths that the stores lack, differ from the journal's.

        An entry also follows a minute after the last deletion. It proves to a recovery that the site has lived on, so
        that no row can have been about to be deleted with the file (recover/files/erased_files.py).
        """
        if progress().known_us > self._proof_due_us:
            self._proof_due_us = NO_LIMIT
            await self.record_progress(progress)
        elif progress().unstored != self._unstored or self.gaps.has_news:
            await self.writer.wait_for_room()
            self._send(JournalEntry(completeness=(self.completeness,), unstored=progress().unstored))

    async def record_parents(self) -> None:
        """Send an entry without files if the owner, mode or ACL of a folder above the set has changed."""
        parents = await asyncio.to_thread(read_parents, self._set.source)
        if parents and parents != self._parents:
            await self.writer.wait_for_room()
            self._send(JournalEntry(completeness=(self.completeness,), unstored=self._unstored, parents=parents))
            self._parents = parents

    async def record_progress(self, progress: Callable[[], SetProgress], *, stopped: bool = False) -> None:
        """Store the position and the time up to which the set is stored, and wait until that entry is on two stores.

        With ``stopped``, the agent ends there, and the next run's scan finds the later changes.
        """
        await self.writer.wait_for_room()
        up_to, pending, known_us, unstored = progress()
        now = Completeness(self.completeness.line, up_to, pending)
        self._send(JournalEntry(completeness=(now,), unstored=unstored, known_us=known_us, stopped=stopped))
        await self.writer.wait_for_slots(self.writer.sent)

    def _send(self, entry: JournalEntry, own_pack: bytes = b"", packer: Packer | None = None) -> None:
        """Hand an entry to the journal's writer, with the notices that the journal lacks, without waiting for it.

        ``own_pack`` has the chunks that travel inside the entry. The caller has waited for room in the writer.
        """
        self._bytes += self.writer.append(self.gaps.added_to(entry), own_pack, packer)
        self._sent_at.append((self.writer.sent, self._primary.clock.monotonic()))
        self._entries += 1
        self.completeness = entry.completeness[0]
        self._unstored = entry.unstored

    def compact_if_due(self, *, busy: bool) -> None:
        """Start writing a manifest in the background if the journal has grown long enough since the last one.

        ``busy`` says that there is a backlog, after which another manifest would be due. Only the upper limit of
        `JOURNAL_ENTRIES` applies then.
        """
        if isinstance(self._set.stores, SingleStores):
            return
        min_entries, max_entries = JOURNAL_ENTRIES
        if busy:
            due = self._entries >= max_entries
        else:
            wanted = min(max(self._condition.files // _FILES_PER_ENTRY, min_entries), max_entries)
            due = self._entries >= wanted or self._bytes >= _JOURNAL_BYTES
        if due and (self._compaction is None or self._compaction.done()):
            self._compaction = asyncio.create_task(self._compact())

    async def close(self) -> None:
        """Cancel a running compaction, and close the journal's writer."""
        await cancel_and_wait(*filter(None, [self._compaction]))
        await self.writer.close()

    async def _compact(self) -> None:
        """Write a manifest that covers the journal so far. A failure is logged, and delays the next attempt."""
        entries = self._entries
        size = self._bytes
        try:
            done = await compact(self._set.stores.another())
        except ThreefoldError as error:
            log_event("cannot write a manifest", level="warning", set=self._set.name, **error.for_log())
            await self._primary.clock.sleep(_COMPACTION_RETRY_S)
            return
        # Entries that were sent during the compaction count towards the next one.
        self._entries -= entries
        self._bytes -= size
        log_event("manifest written", set=self._set.name, number=done.manifest)

    def _note_unreadable(self, batch: Batch) -> None:
        """Update the set's list of unreadable paths: remove the files that a batch has read, and add its failures."""
        if self._condition.unreadable:
            for path in batch.examined:
                if path not in batch.folders:
                    self._condition.unreadable.pop(path, None)
        for each in batch.unreadable:
            self._condition.cannot_read(*each)

    def _record(self, batch: Batch) -> bytes:
        """Turn the reads of a batch into the encoded versions for its entry, and apply them to the stored files.

        The open batches learn which paths are replaced, and which chunks may no longer be reused.
        """
        if not batch.reads:
            return b""
        reads = batch.reads.values()
        now_us = self._primary.now_us()
        versions = [self._stamped(each, now_us) for each in reads]
        for read, version in zip(reads, versions, strict=True):
            has_returned = self.stored.has_returned(version, read.previous)
            if read.previous and not version.watched and version.kind is Kind.DELETED:
                has_returned = self.gaps.may_be_left_out(read.previous) or self.stored.may_be_erased(version.path)
            if version.kind is Kind.DELETED:
                self._proof_due_us = now_us + SHORTLY_US
            self._condition.stored(
                version, read.previous, now_us, moved=bool(read.reused), appended=read.appended, returned=has_returned
            )
        records = b"".join(map(encode, versions))
        released = {name for each in reads if each.previous for name in each.previous.chunks}
        named = {name for each in versions for name in each.chunks}
        self.stored.update(records, released - named, named)
        for other in self._batches:
            other.replaced.update(batch.reads)
            other.released.update(released - named)
        return records

    def _stamped(self, read: PathRead, now_us: int) -> Version:
        """Complete a read's version with its origin: the run, the line, two WAL positions and the time of the change.

        Its position ``after`` is never below that of the path's previous version.
        """
        stamp = read.change.stamp
        version = read.version
        previous = read.previous
        ahead_us = self._primary.ahead_us
        changed_us = time_of_change(stamp, version, previous, read.folders, ahead_us=ahead_us, now_us=now_us)
        previous_after = previous.after if previous else 0
        after = max(stamp.after, previous_after)
        origin = self.writer.run, self.completeness.line, after, self._primary.position, changed_us, stamp.watched
        return Version(*version[:12], *origin, *version[-2:])


@asynccontextmanager
async def begin_recording(
    protected: ProtectedSet, primary: ObservedPrimary, condition: SetObservations
) -> AsyncIterator[JournalRecorder]:
    """Take over the set's journal with a new run, and provide the `JournalRecorder` of that run until the exit.

    The set's figures in ``condition`` are set from the stored files. Raises as `begin_run` does.
    """
    catalogue = Catalogue(protected.stores, chunks=False, in_blocks=True)
    line = line_of(primary.part, primary.timeline)
    is_single = isinstance(protected.stores, SingleStores)
    try:
        if is_single:
            writer = await begin_stream(catalogue, line)
        else:
            writer = await begin_run(catalogue, lambda _, run: _opening(protected, primary, catalogue, run))
        recorder = JournalRecorder(protected, primary, condition, catalogue, writer)
        try:
            if not is_single:
                await _supersede_prune(catalogue, line, writer.run)
            condition.files, condition.size, recorder.last_change_ns = await asyncio.to_thread(recorder.stored.totals)
            yield recorder
        finally:
            await recorder.close()
    except LostListError:
        await compact(protected.stores.another(), salvage=True)  # the next run can then begin
        raise
    finally:
        catalogue.close()
        await protected.stores.close()


async def _supersede_prune(catalogue: Catalogue, line: int, run: int) -> None:
    """Make sure that no running prune drops the versions that a new branch has just inherited.

    A prune claims a manifest and then looks for new branches. This is the other half: the run has created its branch
    and then looks for a new claim, so one of the two sees the other. If there is a claim, it writes a newer manifest
    and raises Unavailable, so that the next run compares the files again.
    """
    stores = catalogue.stores
    branch = catalogue.summary.branches[line]
    known = catalogue.manifest_number
    if branch.first_run == run and branch.parent and await stores.newest(set_keys.CLAIMS, known) != known:
        await compact(stores.another())
        raise Unavailable(f"a new history of {stores.name} began during a compaction; its files are compared again")


def _opening(protected: ProtectedSet, primary: ObservedPrimary, catalogue: Catalogue, run: int) -> JournalEntry:
    """Build the first entry of a run (slot 0), which begins a branch if the primary is on a new line.

    The new branch inherits versions, and its parent's completeness up to the position where the histories separate.
    """
    line = line_of(primary.part, primary.timeline)
    summary = catalogue.summary
    parents = read_parents(protected.source)
    if line in summary.branches:
        return JournalEntry(source=protected.location, parents=parents)
    now = Moment(primary.part, primary.timeline, primary.forks, primary.position, recoveries=primary.recoveries)
    foreign = foreign_lines(catalogue, protected.source, primary.timeline)
    related = {each.line: each for each in summary.branches.values() if each.line not in foreign}
    branch = new_branch(related, now, run, primary.now_us())
    inherited = summary.completeness.get(branch.parent, Completeness(0, 0, NEVER_SCANNED))
    return JournalEntry(
        branches=(branch,),
        completeness=(Completeness(line, min(inherited.up_to, branch.limit), inherited.pending),),
        source=protected.location,
        parents=parents,
    )


def foreign_lines(catalogue: Catalogue, source: FileSource, timeline: int) -> set[int]:
    """Return the lines of this timeline after the last one that has stored a file of this very folder. Blocks.

    A file is recognised by its inode and its ctime. If the folder has no such file, no line counts as foreign.
    """
    lines = {line for line in catalogue.summary.branches if timeline_of(line) == timeline}
    if len(lines) < 2 or not isinstance(source, FolderSource):
        return set()
    later = lines
    for _, records in catalogue.table.walk():
        files = [each for each in map(decode, records) if each.kind is Kind.FILE]
        if all(each.line not in later for each in files):
            continue
        found = next((stat for _, stat in source.walk(files[0].path, deep=False)), None)
        identity = (found.inode, found.ctime_ns) if isinstance(found, Stat) else None
        own = next((each.line for each in files if (each.inode, each.ctime_ns) == identity), 0)
        if own in later:
            later = {line for line in later if line > own}
        if not later:
            break
    return set() if later == lines else later
