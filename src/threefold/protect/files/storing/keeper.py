"""Stores one set during one run, and decides which WAL position the agent may confirm for it.

Each time WAL has arrived, `Keeper.received` empties the kernel's queue of file events. A *round* then reads the paths
that were noticed, and appends them to the journal as an entry. A position is confirmed when everything that was noticed
up to it is in entries that are on two stores. A round does not wait for the entry of the previous one.

This is safe because the kernel queues the event of a close before the application can commit. For example, a file is
closed, and its row's commit ends at 900. When the WAL up to 900 has arrived, the event is in the queue or was taken
earlier, so 900 is confirmed only after the file's entry. storage/files/choice.py has the whole argument. What happened
before the run has no event, so nothing is confirmed before the first scan of the whole set.

A round with large or many files stores them in several entries, as long as `max_wait` allows (bulk_upload.py). A file
that is still open is stored with what it has. Its version is flagged, and is marked as partial as soon as the stores
are known to lack its rest.

Two other tasks read and upload files without making confirmations wait. One stores the backlog (change_intake.py). The
other stores the *deferred* files, which stay open or are busy, and so begins to send a large file while it is written.

`review_regularly` checks two facts that change without a file event, and after which unchanged files may need new
versions. One is whether every process knows the format for extended attributes. The other is whether the set is a
container's volume.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import AsyncExitStack, closing, suppress
from dataclasses import dataclass
from functools import partial
from math import inf
from typing import Final, TypeVar

from threefold.kernel.errors import ThreefoldError
from threefold.kernel.features import Feature
from threefold.kernel.process.tasks import cancel_and_wait
from threefold.kernel.report import log_event
from threefold.protect.files.reporting.set_observations import SetObservations
from threefold.protect.files.rows.lacking_files import read_lacking
from threefold.protect.files.sources.folder_source import FolderSource
from threefold.protect.files.sources.holes import FileNamer
from threefold.protect.files.sources.path_changes import ENTRY_FILES, Noticed, PathChange, Stamp
from threefold.protect.files.storing.absent_files import Absence
from threefold.protect.files.storing.batch import Batch, ReadContext
from threefold.protect.files.storing.bulk_upload import BulkUpload
from threefold.protect.files.storing.change_intake import ROUND_BYTES, ChangeBacklog, Intake
from threefold.protect.files.storing.encryption_watch import EncryptionWatch
from threefold.protect.files.storing.healer import Healer
from threefold.protect.files.storing.recorder import JournalRecorder, Lane, SetProgress, begin_recording
from threefold.protect.files.storing.reporter import Reporter
from threefold.protect.files.storing.stored import StoredFiles
from threefold.protect.files.watching.observer import ObservedPrimary, Observer, ProtectedSet
from threefold.protect.reports.files_beacon import SetStatus, files_failure
from threefold.storage.files.file_version import Flag, microseconds
from threefold.storage.files.set_objects import NEVER_SCANNED, SetNotice
from threefold.storage.stores.copy_order import quorum_rate
from threefold.storage.vault.uploads import Uploads

_TICK_S: Final = 0.1
_BACKLOG_BYTES: Final = 512 * 2**20  # of the backlog, at most, in one entry
_BACKLOG_S: Final = 60.0  # of uploading for one entry on a narrow line: a restart repeats what no entry has
_RESTORED_BYTES: Final = 64 * 2**20  # read for one entry; the backlog waits during that time
_FEW_FILES: Final = 16  # up to these local files, handing the work to a thread takes longer than doing it
_FEW_BYTES: Final = 2**20
_EARLY_BYTES: Final = 4 * 2**20  # an open file is sent as soon as it has grown by this
_OLD_US: Final = 600_000_000  # a file's ctime can precede its close by so much
_REREADS: Final = 2
_BACKLOG_SAMPLE: Final = 100
_STOP_S: Final = 2.0  # for the last entry of a run
# The pause after storing the open and busy files: this many times as long as that took, and at most these seconds.
_DEFERRED_PAUSE: Final = (4, 60.0)


T = TypeVar("T")

_REVIEW_S: Final = 300.0


@dataclass(slots=True)
class _Wait:
    """A WAL ``position`` that may be confirmed as soon as the run's first ``slots`` entries are on two stores.

    ``since`` is the monotonic time at which its round began, or 0 if its duration is not measured.
    """

    slots: int
    position: int
    since: float


class Keeper:
    """Stores the changes of one set, and keeps in ``confirmed`` the WAL position that the agent may confirm.

    ``confirmed`` is 0 until the first scan is stored. ``on_confirmed`` is called whenever it has grown.
    """

    def __init__(
        self,
        protected: ProtectedSet,
        primary: ObservedPrimary,
        condition: SetObservations,
        on_confirmed: Callable[[], None],
    ) -> None:
        """Build the observer, the backlog and the reporter of one set. Nothing is scanned or stored yet."""
        self.confirmed = 0
        self._set = protected
        self._primary = primary
        self._clock = protected.stores.clock
        self._condition = condition
        self._on_confirmed = on_confirmed
        self._observer = Observer(protected, primary, condition)
        self._backlog = ChangeBacklog()
        self._restored = ChangeBacklog()  # files whose content the stores have (change_intake.py)
        self._bulk = BulkUpload(protected, self._backlog)
        self._reporter = Reporter(protected, primary, condition, self._observer, self._backlog)
        self._recorder: JournalRecorder | None = None
        self._absence: Absence | None = None
        self._in_deferred: set[bytes] = set()  # the paths that are being stored as deferred files
        self._old_before_ns = 0  # as in `Intake`
        self._released = 0  # the position that waits at most for entries which were sent
        self._waits: deque[_Wait] = deque()
        self._round: list[Stamp] = []  # the stamps of the changes that the running round has taken
        self._from_backlog: Sequence[PathChange] = ()
        self._is_backlog_sent = False  # an entry has all of ``_from_backlog``, and is not settled yet
        self._scanned = self._first_copy = False
        self._store_seconds = 0.0
        self._sampled_at_files = 0
        self._wake = asyncio.Event()
        self._wake_backlog = asyncio.Event()

    @property
    def run_number(self) -> int:
        """Return the number of the journal's run that this keeper writes, or 0 before that run has begun."""
        return self._recorder.writer.run if self._recorder else 0

    @property
    def idle(self) -> bool:
        """Return whether the first scan, all noticed changes and the backlog are on two stores.

        Unreadable paths, deferred files that are not yet due, and changes that a pause holds back do not count.
        """
        queued = self._backlog.files or self._restored.files
        busy = self._round or self._observer.noticed or queued or self._waits or self._in_deferred
        return self._scanned and not busy and self._recorder is not None and self._recorder.settled

    @property
    def stored(self) -> StoredFiles | None:
        """Return the view of the files in the stores, or None while the first scan or a backlog is not stored."""
        is_complete = self.confirmed and not self._backlog.files
        return self._recorder.stored if self._recorder and is_complete else None

    @property
    def lacking(self) -> Mapping[str, SetNotice]:
        """Return the notices of the uploads that never returned, as far as this run knows them yet."""
        return self._recorder.gaps.lacking if self._recorder else {}

    def received(self) -> None:
        """React to newly arrived WAL: collect the file events, and start a round if there are changes to store.

        Without changes or a running round, the position waits only for the entries that were sent. This is the path of
        every commit.
        """
        self._observer.collect()
        if self._observer.position > self._released:
            self._bulk.arrived(self._observer.position)
        if self._observer.noticed:
            self._wake.set()
        elif self._scanned and not self._round:
            self._release(self._observer.position)

    def pause(self) -> None:
        """Hold back the changes from a second after the connection has ended: they may be of another history."""
        self._observer.pause()

    def resume(self) -> None:
        """Store the changes that `pause` has held back, because the new connection continues the same history."""
        self._observer.resume()
        self.received()

    async def run(self) -> None:
        """Begin a run of the set's journal, scan the set, and then store its changes until the task is cancelled.

        Raises Fenced if another agent has taken over, and other errors after which a new keeper may succeed.
        """
        stores = self._set.stores
        async with AsyncExitStack() as stack:
            stack.callback(self._backlog.close)
            stack.callback(self._restored.close)
            stack.callback(self._observer.close)
            recorder = await stack.enter_async_context(begin_recording(self._set, self._primary, self._condition))
            stack.push_async_callback(self._bulk.close)
            await look_for_containers(self._set)
            if isinstance(self._set.source, FolderSource):
                self._absence = stack.enter_context(closing(self._absence_of(self._set.source, recorder)))
            self._first_copy = recorder.completeness.pending == NEVER_SCANNED
            self._old_before_ns = self._end_of_first_copy_ns(recorder)
            stored_to = Stamp(recorder.completeness.up_to, recorder.known_us)
            began_us = self._observer.begin(stored_to, recorder.last_change_ns, self._on_event)
            recorder.gaps.unseen(stored_to.at_us, began_us)
            self._recorder = recorder
            recorder.writer.on_change = self._settled
            may_delete = self._absence.may_delete if self._absence else lambda _: True
            reading = ReadContext(self._set.source, recorder.stored, FileNamer(stores.keyring), may_delete)
            uploads = {}
            for lane in Lane:
                is_awaited = self._set.waits and lane is Lane.ROUND
                uploads[lane] = await stack.enter_async_context(stores.uploads(awaited=is_awaited))
            work = (
                self._rounds(recorder, reading, uploads[Lane.ROUND]),
                self._work_off_backlog(recorder, reading, uploads[Lane.BACKLOG]),
                self._store_deferred(recorder, reading, uploads[Lane.DEFERRED]),
                self._ticks(recorder),
                self._check_regularly(recorder),
                review_regularly(self._set, recorder.stored, self._observer),
                EncryptionWatch(stores, reading, self._primary, self._condition, self._new_in_backlog).run(),
            )
            tasks = list(map(asyncio.create_task, work))
            if self._set.heals:
                tasks.append(asyncio.create_task(Healer(stores, recorder, reading, lambda: self.confirmed).run()))
            stack.push_async_callback(cancel_and_wait, *tasks)
            await asyncio.gather(*tasks)

    async def record_stop(self) -> None:
        """Store the last changes and the time of the agent's end, so that no earlier moment is in doubt.

        It gives up silently after `_STOP_S`, or after an error.
        """
        with suppress(ThreefoldError, TimeoutError):
            async with asyncio.timeout(_STOP_S):
                self._observer.collect_all()
                self.received()
                while self._scanned and (self._round or self._observer.noticed):
                    await self._clock.sleep(_TICK_S / 10)
                if self._scanned and self._recorder is not None:
                    await self._recorder.record_progress(self._progress, stopped=True)

    def status(self) -> SetStatus:
        """Return the set's part of the agent's beacon: its figures, its backlog and its problems."""
        return self._reporter.status(
            self._recorder,
            self._absence,
            self._from_backlog,
            starting=not self.confirmed,
            first_copy=self._first_copy,
            store_seconds=self._store_seconds,
        )

    def _end_of_first_copy_ns(self, recorder: JournalRecorder) -> int:
        """Return the ctime before which a file that the stores lack is no new one.

        It was there when the set's protection began, or when an earlier run had stored all that the settings named.
        """
        end_us = self._primary.now_us()
        if not self._first_copy:
            began_us = min(branch.began_us for branch in recorder.summary.branches.values())
            end_us = max(began_us, recorder.known_us - _OLD_US)
        return (end_us - self._primary.ahead_us) * 1000

    def _absence_of(self, folder: FolderSource, recorder: JournalRecorder) -> Absence:
        """Create the `Absence` that tells deleted files from those of an absent volume during this run."""
        return Absence(
            folder,
            recorder.stored,
            recorder.summary.volumes,
            line=recorder.completeness.line,
            now_us=self._primary.now_us,
            is_accepted=recorder.gaps.accepts,
            on_accepted=self._condition.losses.accept_deletions,
        )

    # --- confirming ---

    def _release(self, position: int, since: float = 0.0) -> None:
        """Allow ``position`` to be confirmed as soon as all entries that were sent so far are on two stores.

        The caller guarantees that those entries have every change that a commit up to ``position`` waits for. ``since``
        is as in `_Wait`.
        """
        if self._recorder is None:
            return
        self._released = position
        self._bulk.released(position)
        writer = self._recorder.writer
        waits = self._waits
        if waits and waits[-1].slots == writer.sent:  # no entry was sent since, so one wait covers both positions
            waits[-1].position = position
        else:
            waits.append(_Wait(writer.sent, position, since))
        self._settled()

    def _settled(self) -> None:
        """Advance ``confirmed`` to the last waiting position whose entries are on two stores, and tell the agent.

        Nothing more is confirmed once the journal's writer has failed or was fenced.
        """
        if self._recorder is None or self._recorder.writer.failure:
            return
        before = self.confirmed
        while self._waits and self._waits[0].slots <= self._recorder.writer.settled:
            wait = self._waits.popleft()
            self.confirmed = max(self.confirmed, wait.position)
            if wait.since:
                took = self._clock.monotonic() - wait.since
                self._store_seconds = round(max(took, 0.8 * self._store_seconds), 3)
        if self.confirmed > before:
            self._on_confirmed()

    # --- the tasks ---

    def _on_event(self) -> None:
        """Collect the kernel's events as they arrive, and start a round if a file was closed.

        The file is then stored before its commit arrives, so that an unconfirmed row rarely outlives its file.
        """
        self._observer.collect()
        if self._observer.noticed.has_closed:
            self._wake.set()

    async def _ticks(self, recorder: JournalRecorder) -> None:
        """Run the timed work every `_TICK_S`: due scans, rounds and compactions. Raises the writer's failure."""
        while True:
            if recorder.writer.failure:
                raise recorder.writer.failure
            self._observer.tick(scanning=bool(self._round))
            self.received()
            recorder.compact_if_due(busy=bool(self._backlog.files or self._restored.files))
            await self._clock.sleep(_TICK_S)

    async def _rounds(self, recorder: JournalRecorder, reading: ReadContext, uploads: Uploads) -> None:
        """Store the noticed changes as one entry after another, and release the WAL position that waits for each.

        The position is noted before the round takes the changes, so it covers no later event. If another entry has
        overtaken a read, the path is noticed again, and the round releases nothing.
        """
        while True:
            await self._wake.wait()
            self._wake.clear()
            await recorder.writer.wait_for_room()
            if not self._observer.noticed:
                continue
            began = self._clock.monotonic()
            position = self._observer.position
            with recorder.batch(reading, uploads) as batch:
                whole = await self._read_noticed(recorder, batch, began)
                self._scanned = self._scanned or whole
                again = await recorder.append(batch, uploads, Lane.ROUND, self._progress)
            for change in (*again, *batch.deleted_since):
                self._observer.noticed.add(change.path, change.stamp)
            self._round = []
            if self._scanned and not again:
                is_measured = bool(batch.reads) and not whole
                self._release(position, began if is_measured else 0.0)
            self._wake_backlog.set()
            self.received()

    async def _read_noticed(self, recorder: JournalRecorder, batch: Batch, began: float) -> bool:
        """Read the noticed changes into a round's batch, and return whether they included a scan of the whole set.

        A file that has vanished may have moved, so the events since then are read too, up to `_REREADS` times. An error
        of a scanned set becomes a problem in the status; that of a watched set is raised.
        """
        whole = False
        for _ in range(1 + _REREADS):
            noticed, doubt_ns = self._observer.take()
            self._round += noticed.stamps()
            for change in batch.within(noticed.trees):  # the comparison does not know what an earlier pass has read
                noticed.paths.setdefault(change.path, change.stamp)
            if self._set.waits:  # in a scanned set, the next scan corrects an outdated read
                recorder.comparing(batch, noticed.trees)
            batch.vanished = bool(noticed.trees)  # a folder may move while it is listed
            try:
                changes, continued = await self._compare(noticed, batch.reading, doubt_ns)
                changes += await self._store_bulk(recorder, batch, continued)
                await self._read(batch, changes)
                batch.mark(
                    [change.path for change in changes if not change.size and change.path in noticed.created], Flag.OPEN
                )
                self._condition.failure = None
            except ThreefoldError as error:
                if self._set.waits:
                    raise
                self._condition.failure = files_failure(error)
                return False
            if b"" in noticed.trees:
                whole = True
                self._observer.scanned(self._clock.monotonic() - began)
            if not batch.vanished:
                break
            self._observer.collect()
            if not self._observer.noticed:
                break
        return whole

    async def _store_bulk(
        self, recorder: JournalRecorder, batch: Batch, continued: Sequence[PathChange]
    ) -> list[PathChange]:
        """Store the bulk of the round with this ``batch``, and return its small files if the time is up before.

        ``continued`` is as in `Intake`. The stored parts of these files are withheld from a recovery: before the upload
        if the file is closed, and afterwards if it is in the backlog. A busy file that stays open is a database or a
        log, whose stored state is no mere part.
        """
        pending = self._backlog.files
        if self._bulk.changes.files:
            closed = [change for change in continued if not self._observer.is_open(change.path)]
            if closed:
                uploads = self._set.stores.uploads(awaited=True)  # stays empty
                with recorder.batch(batch.reading, uploads) as marks:
                    for change in closed:
                        marks.withhold(change, min_growth=_FEW_BYTES)
                    await recorder.append(marks, uploads, Lane.ROUND, lambda _: self._progress())
            batch.vanished |= await self._bulk.store(recorder, batch.reading, partial(self._store_part, recorder))
        for change in continued:
            is_open = self._observer.is_open(change.path)
            if change.path in self._backlog and not (is_open and change.path in self._condition.busy):
                batch.withhold(change, min_growth=1 if is_open else 0)
        return self._backlog.take_newest(ENTRY_FILES, ROUND_BYTES) if self._backlog.files > pending else []

    async def _store_part(
        self, recorder: JournalRecorder, batch: Batch, changes: Sequence[PathChange], uploads: Uploads
    ) -> list[PathChange]:
        """Send one entry of a bulk, which leaves the round's changes outstanding. Returns those to read again."""
        await self._after_deferred(changes)
        await self._read(batch, changes)
        return await recorder.append(batch, uploads, Lane.ROUND, lambda _: self._progress())

    async def _after_deferred(self, changes: Sequence[PathChange]) -> None:
        """Wait while the beginning of one of these files is being sent, so that it is not sent twice."""
        while self._in_deferred and any(change.path in self._in_deferred for change in changes):
            await self._clock.sleep(_TICK_S / 10)

    async def _compare(
        self, noticed: Noticed, reading: ReadContext, doubt_ns: int
    ) -> tuple[list[PathChange], list[PathChange]]:
        """Queue the noticed changes or return them for the round's own entry. Also returns `Intake.continued`.

        ``doubt_ns`` is the ctime from which on a scanned file is read although its status is unchanged.
        """
        intake = Intake(reading.source, reading.stored, self._backlog, self._restored, doubt_ns, self._absence)
        intake.is_awaited = self._set.waits
        intake.old_before_ns = self._old_before_ns
        intake.has_limit = self._set.max_wait_s < inf
        divide = partial(intake.divide, noticed, self._bulk.changes)
        try:
            few = self._set.waits and not noticed.trees and len(noticed.paths) <= _FEW_FILES
            changes = divide() if few else await asyncio.to_thread(divide)
        finally:
            intake.cancelled = True
        self._learn(noticed, intake)
        return changes, intake.continued

    def _learn(self, noticed: Noticed, intake: Intake) -> None:
        """Keep for the status what a comparison has found besides changes: unreadable paths, and an empty bucket."""
        if self._condition.unreadable and noticed.trees:
            self._condition.forget_unreadable(noticed.trees)
        if intake.is_empty_bucket is not None:
            self._condition.is_empty_bucket = intake.is_empty_bucket
        for each in intake.unreadable:
            self._condition.cannot_read(*each)

    async def _read(self, batch: Batch, changes: Sequence[PathChange]) -> None:
        """Read the changed files into a batch, and flag those that were being written meanwhile."""
        with self._observer.watching_writes() as written:
            await self._read_and_upload(batch, changes)
            self._on_event()
        batch.mark(written, Flag.OPEN)

    async def _read_and_upload(self, batch: Batch, changes: Sequence[PathChange]) -> None:
        """Read the changed files into a batch, and upload each pack that fills up. Much work runs in a thread."""
        steps = batch.read(changes)
        few = self._set.waits and len(changes) <= _FEW_FILES and sum(each.size for each in changes) <= _FEW_BYTES
        while True:
            has_more = next(steps, False) if few else await asyncio.to_thread(next, steps, False)
            if not has_more:
                return
            few = False
            if batch.has_attributes and batch.reading.stored.takes_attributes is None:
                batch.reading.stored.takes_attributes = await may_store_attributes(self._set, warn=True)
            await batch.packer.upload_full()

    async def _work_off_backlog(self, recorder: JournalRecorder, reading: ReadContext, uploads: Uploads) -> None:
        """Store the backlog in the background, one entry at a time. A change is pending until it is on two stores."""
        while True:
            await self._wake_backlog.wait()
            self._wake_backlog.clear()
            while self._backlog.files:
                changes = await self._take_backlog()
                if not changes:
                    break
                await self._after_deferred(changes)
                with recorder.batch(reading, uploads) as batch:
                    batch.has_more = self._was_closed
                    await self._read(batch, changes)
                    again = await recorder.append(batch, uploads, Lane.BACKLOG, self._progress)
                self._is_backlog_sent = not again
                await recorder.writer.wait_for_slots(recorder.writer.sent)
                self._backlog.add(again)
                self._backlog.done(changes)
                self._from_backlog = ()
                self._is_backlog_sent = False
            self._first_copy = self._first_copy and bool(self._backlog.files)
            if self._restored.files:
                await self._read_restored(recorder, reading, uploads)

    async def _read_restored(self, recorder: JournalRecorder, reading: ReadContext, uploads: Uploads) -> None:
        """Store one entry with the new status of restored files. Only content that has changed is uploaded."""
        changes = await asyncio.to_thread(self._restored.take, ENTRY_FILES, _RESTORED_BYTES)
        with recorder.batch(reading, uploads) as batch:
            await self._read(batch, changes)
            again = await recorder.append(batch, uploads, Lane.BACKLOG, self._progress)
        await recorder.writer.wait_for_slots(recorder.writer.sent)
        self._restored.add(again)
        self._restored.done(changes)
        self._wake_backlog.set()

    def _new_in_backlog(self) -> list[PathChange]:
        """Return the first changes of the backlog, if it has grown since the last call."""
        has_grown = self._backlog.files > self._sampled_at_files
        self._sampled_at_files = self._backlog.files
        if not has_grown or self._first_copy:
            return []
        return [*self._from_backlog[:_BACKLOG_SAMPLE], *self._backlog.first(_BACKLOG_SAMPLE)]

    async def _take_backlog(self) -> Sequence[PathChange]:
        """Take the changes for one entry from the backlog, and remember them as being stored."""
        rate = quorum_rate(self._set.stores.stores.values())
        size = int(min(max(rate * _BACKLOG_S, _FEW_BYTES), _BACKLOG_BYTES))
        self._from_backlog = await asyncio.to_thread(self._backlog.take, ENTRY_FILES, size)
        return self._from_backlog

    async def _store_deferred(self, recorder: JournalRecorder, reading: ReadContext, uploads: Uploads) -> None:
        """Regularly store the open and the busy files. They do not count as pending."""
        while True:
            began = self._clock.monotonic()
            sent = uploads.bytes
            if changes := await self._take_deferred(recorder):
                with recorder.batch(reading, uploads) as batch:
                    batch.has_more = self._was_closed
                    await self._read(batch, changes)
                    again = await recorder.append(batch, uploads, Lane.DEFERRED, self._progress)
                for change in again:
                    self._observer.defer(change.path, change.stamp)
            self._in_deferred = set()
            factor, max_pause_s = _DEFERRED_PAUSE
            wasted_s = self._clock.monotonic() - began if uploads.bytes - sent < _EARLY_BYTES else 0.0
            await self._clock.sleep(min(1.0 + factor * wasted_s, max_pause_s))

    async def _take_deferred(self, recorder: JournalRecorder) -> list[PathChange]:
        """Take the deferred files that are due or have grown much, unless the bulk or the backlog has them."""
        if not self._scanned or self._bulk.changes.files:
            return []
        due = self._observer.take_deferred()
        noticed = self._observer.being_written()
        noticed.paths |= due.paths
        self._in_deferred = set(due.paths)
        taken = []
        for change in await self._in_background(noticed, recorder, list) if noticed else []:
            stored = recorder.stored.current(change.path)
            grown = change.size - (stored.size if stored else 0)
            if change.path in self._backlog or change.path in self._bulk.changes:
                self._observer.defer(change.path, change.stamp)
            elif change.path in due.paths or change.path not in noticed.paths or grown >= _EARLY_BYTES:
                taken.append(change)
        self._in_deferred = {change.path for change in taken}
        return taken

    def _was_closed(self, path: bytes) -> bool:
        """Decide whether a file that was read while it was open has been closed since, and is no busy log."""
        return not self._observer.is_open(path) and path not in self._condition.busy.deferred

    async def _check_regularly(self, recorder: JournalRecorder) -> None:
        """Look every second for what no event announces, and record changed gaps in the journal.

        This runs the hourly scan, and retries unreadable paths. Their changes go to the backlog, so commits do not
        wait.
        """
        while True:
            await self._clock.sleep(1.0)
            self._condition.busy.expire(self._primary.now_us())
            if self._set.lacking:  # with --files-later, a recovery writes it while the agent runs
                recorder.gaps.add_lacking(await asyncio.to_thread(read_lacking, self._set.lacking))
            if self._scanned and not self._round:
                self._observer.review_watches()
                await recorder.record_gaps(self._progress)
            if self._scanned:
                await recorder.record_parents()
            if self._scanned and await asyncio.to_thread(self._needs_scan):
                self._observer.scan_soon()
            may_scan = self._scanned and not (self._backlog.files or self._restored.files)
            if noticed := self._observer.take_unannounced(scan=may_scan):
                began = self._clock.monotonic()
                await self._in_background(noticed, recorder, self._add_unless_open)
                if b"" in noticed.trees:
                    await asyncio.to_thread(self._observer.forget_gone_folders)
                    self._observer.scanned(self._clock.monotonic() - began)
                self._wake_backlog.set()

    def _add_unless_open(self, changes: Iterable[PathChange]) -> None:
        """Add changes to the backlog, except those of readable open files: commits have to keep waiting for them."""
        unreadable = self._condition.unreadable
        self._backlog.add(each for each in changes if not self._observer.is_open(each.path) or each.path in unreadable)

    def _needs_scan(self) -> bool:
        """Decide whether a watched set needs a scan because a volume or an unfinished restore has changed. Blocks.

        It also looks for links whose target has appeared, which no event announces either.
        """
        if isinstance(self._set.source, FolderSource):
            self._set.source.look_for_link_targets()
        return self._set.waits and self._absence is not None and self._absence.needs_review()

    async def _in_background(
        self, noticed: Noticed, recorder: JournalRecorder, use: Callable[[Iterable[PathChange]], T]
    ) -> T:
        """Compare paths with the stored files outside a round, and give the changes to ``use``, in another thread."""
        now_ns = microseconds(self._clock.now()) * 1000
        intake = Intake(self._set.source, recorder.stored, self._backlog, self._restored, now_ns, self._absence)
        try:
            result = await asyncio.to_thread(use, intake.changes(noticed))
        finally:
            intake.cancelled = True
        self._learn(noticed, intake)
        return result

    # --- what an entry says about the rest ---

    def _progress(self, lane: Lane | None = None) -> SetProgress:
        """Work out how far the set is completely stored once an entry of ``lane`` is, and bring the gaps up to date.

        The earliest change that is still outstanding sets the limit, whether it is unnoticed, noticed, in a round, in
        the backlog or unreadable. ``lane`` is None for an entry without files.
        """
        recorder = self._recorder
        is_sent = lane is Lane.BACKLOG or self._is_backlog_sent
        unstored = self._reporter.unstored(() if is_sent else self._from_backlog)
        if recorder is None:
            return SetProgress(0, NEVER_SCANNED, 0, unstored)
        if not self._scanned:  # until its first scan, this run repeats what the earlier ones have recorded
            return SetProgress(recorder.completeness.up_to, recorder.completeness.pending, 0, unstored)
        now_us = self._primary.now_us()
        if not self._observer.noticed.trees:  # such a tree may have the files that seem to be deleted
            queued = self._backlog.files + self._bulk.changes.files
            self._condition.losses.review(queued - (len(self._from_backlog) if is_sent else 0))
        observed = self._reporter.observed(self._absence)
        round_began_us = min([now_us, *(each.at_us for each in self._round)])
        recorder.gaps.update(observed, round_began_us, now_us)
        pending = self._backlog.files
        if is_sent:
            pending -= len(self._from_backlog)
        stamps = [self._observer.complete_to, *self._observer.noticed.stamps()]
        if lane is not Lane.ROUND:  # the round's own entry has these changes
            stamps += self._round
        if pending and self._backlog.earliest:
            stamps.append(self._backlog.earliest)
        positions = [each.after for each in stamps]
        unreadable = self._condition.unreadable
        if unreadable and recorder.completeness.pending > 0:
            positions.append(recorder.completeness.up_to)  # a scan gives these paths later stamps
        else:
            positions += [change.stamp.after for change, _ in unreadable.values()]
        return SetProgress(
            min(positions), pending + len(unreadable), min(each.earliest_us for each in stamps), unstored
        )


async def may_store_attributes(protected: ProtectedSet, *, warn: bool = False) -> bool:
    """Ask whether the feature for files' extended attributes may be used. With ``warn``, log a refusal."""
    reason = await protected.gate(Feature.FILE_ATTRIBUTES)
    if reason and warn:
        event = "the ACLs and extended attributes of files are not stored yet"
        log_event(event, level="warning", set=protected.name, reason=reason, hint="threefold upgrade check")
    return not reason


async def look_for_containers(protected: ProtectedSet) -> bool:
    """Check whether the set is a container's volume, and return whether that was found only now."""
    source = protected.source
    return isinstance(source, FolderSource) and await asyncio.to_thread(source.look_for_containers)


async def review_regularly(protected: ProtectedSet, stored: StoredFiles, observer: Observer) -> None:
    """Request a scan when extended attributes may be stored at last, or a container has mounted the set."""
    while True:
        await protected.stores.clock.sleep(_REVIEW_S)
        if stored.takes_attributes is False and await may_store_attributes(protected):
            stored.takes_attributes = True
            observer.scan_soon()
        if await look_for_containers(protected):
            observer.scan_soon()
