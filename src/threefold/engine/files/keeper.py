"""Stores one set during one run, and says which WAL position may be confirmed (storage/files/choice.py has the reason).

Each time WAL has arrived, `received` empties the kernel's queue. A *round* reads what was noticed, and appends an
entry. A position is confirmed when everything that was noticed up to it is in entries that are on two stores. Rounds do
not wait for each other's entries. Confirmations do not wait for two other tasks: one stores the backlog, and one the
files that stay open or are busy.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from contextlib import AsyncExitStack, closing, suppress
from dataclasses import dataclass
from typing import Final, TypeVar

from threefold.engine.files.absence import Absence
from threefold.engine.files.backlog import Backlog
from threefold.engine.files.batch import Batch, Reading
from threefold.engine.files.changes import WAIT_FILES, Change, Noticed, Stamp
from threefold.engine.files.condition import Condition
from threefold.engine.files.folder import Folder
from threefold.engine.files.holes import FileNamer
from threefold.engine.files.intake import Intake
from threefold.engine.files.observer import Observer, Primary, ProtectedSet
from threefold.engine.files.recorder import Lane, Progress, Recorder, begin_recording
from threefold.engine.files.reporter import Reporter
from threefold.engine.files.stored import StoredFiles
from threefold.engine.health.files_beacon import FilesProblem, FilesProblemKind, SetStatus
from threefold.kernel.errors import ThreefoldError
from threefold.kernel.features import Feature
from threefold.kernel.report import log_event
from threefold.kernel.tasks import cancel_and_wait
from threefold.storage.files.objects import NEVER_SCANNED
from threefold.storage.files.version import microseconds
from threefold.storage.vault.uploads import Uploads

_TICK_S: Final = 0.1
_BACKLOG_BYTES: Final = 512 * 2**20  # in one entry
_FEW_FILES: Final = 16  # up to these local files, handing the work to a thread takes longer than doing it
_FEW_BYTES: Final = 2**20
_REREADS: Final = 2
_STOP_S: Final = 2.0  # for the last entry of a run
_DEFERRED_PAUSE: Final = (4, 60.0)  # times as long as storing the open and busy files took, and at most
_REVIEW_S: Final = 300.0  # of a feature that is held back, and of the containers


T = TypeVar("T")


@dataclass(slots=True)
class _Wait:
    """``position`` may be confirmed when ``slots`` are on two stores."""

    slots: int
    position: int
    since: float


class Keeper:
    """``on_confirmed`` is called when ``confirmed`` has grown."""

    def __init__(
        self, protected: ProtectedSet, primary: Primary, condition: Condition, on_confirmed: Callable[[], None]
    ) -> None:
        self.confirmed = 0
        self._set = protected
        self._primary = primary
        self._clock = protected.stores.clock
        self._condition = condition
        self._on_confirmed = on_confirmed
        self._observer = Observer(protected, primary, condition)
        self._backlog = Backlog()
        self._reporter = Reporter(protected, primary, condition, self._observer, self._backlog)
        self._recorder: Recorder | None = None
        self._absence: Absence | None = None
        self._is_storing_deferred = False
        self._waits: deque[_Wait] = deque()
        self._round: list[Stamp] = []  # what the running round has taken
        self._from_backlog: Sequence[Change] = ()
        self._is_backlog_sent = False  # an entry has all of ``_from_backlog``, and is not settled yet
        self._scanned = self._first_copy = False
        self._store_seconds = 0.0
        self._wake, self._wake_backlog = asyncio.Event(), asyncio.Event()

    @property
    def run_number(self) -> int:
        return self._recorder.writer.run if self._recorder else 0

    @property
    def idle(self) -> bool:
        """Whether everything that was noticed is stored."""
        busy = self._round or self._observer.noticed or self._backlog.files or self._waits or self._is_storing_deferred
        return self._scanned and not busy and self._recorder is not None and self._recorder.settled

    @property
    def stored(self) -> StoredFiles | None:
        """What the stores have; None until the first scan and the backlog are stored."""
        return self._recorder.stored if self._recorder and self.confirmed and not self._backlog.files else None

    def received(self) -> None:
        """WAL has arrived, up to the primary's ``position``. This is the path of every commit."""
        self._observer.collect()
        if self._observer.noticed:
            self._wake.set()
        elif self._scanned and not self._round:
            self._release(self._observer.position)

    def pause(self) -> None:
        """The connection has ended. Changes from a second later on are held back: they may be of another history."""
        self._observer.pause()

    def resume(self) -> None:
        self._observer.resume()
        self.received()

    async def run(self) -> None:
        """Runs until it is cancelled. Raises Fenced, and other errors after which a new keeper may succeed."""
        stores = self._set.stores
        async with AsyncExitStack() as stack:
            stack.callback(self._backlog.close)
            stack.callback(self._observer.close)
            recorder = await stack.enter_async_context(begin_recording(self._set, self._primary, self._condition))
            await self._look_for_containers()
            if isinstance(self._set.source, Folder):
                self._absence = stack.enter_context(closing(self._absence_of(self._set.source, recorder)))
            self._first_copy = recorder.completeness.pending == NEVER_SCANNED
            stored_to = Stamp(recorder.completeness.up_to, recorder.known_us)
            began_us = self._observer.begin(stored_to, recorder.last_change_ns, self._on_event)
            recorder.gaps.unseen(stored_to.at_us, began_us)
            self._recorder, recorder.writer.on_change = recorder, self._settled
            may_delete = self._absence.may_delete if self._absence else lambda _: True
            reading = Reading(self._set.source, recorder.stored, FileNamer(stores.keyring), may_delete)
            lanes = [await stack.enter_async_context(Uploads(stores.stores, self._clock)) for _ in Lane]
            work = (
                self._rounds(recorder, reading, lanes[0]),
                self._work_off_backlog(recorder, reading, lanes[1]),
                self._store_deferred(recorder, reading, lanes[2]),
                self._ticks(recorder),
                self._check_regularly(recorder),
                self._review_regularly(recorder),
            )
            tasks = list(map(asyncio.create_task, work))
            stack.push_async_callback(cancel_and_wait, *tasks)
            await asyncio.gather(*tasks)

    async def record_stop(self) -> None:
        """Record when the agent ends, so that no earlier moment is in doubt. It gives up after a short time."""
        with suppress(ThreefoldError, TimeoutError):
            async with asyncio.timeout(_STOP_S):
                self._observer.collect_all()
                self.received()
                while self._scanned and (self._round or self._observer.noticed):
                    await self._clock.sleep(_TICK_S / 10)
                if self._scanned and self._recorder is not None:
                    await self._recorder.record_stop(self._progress)

    def status(self) -> SetStatus:
        return self._reporter.status(
            self._recorder,
            self._absence,
            self._from_backlog,
            starting=not self.confirmed,
            first_copy=self._first_copy,
            store_seconds=self._store_seconds,
        )

    def _absence_of(self, folder: Folder, recorder: Recorder) -> Absence:
        return Absence(
            folder,
            recorder.stored,
            recorder.summary.volumes,
            line=recorder.completeness.line,
            now_us=self._primary.now_us,
            is_accepted=recorder.gaps.accepts,
            on_accepted=self._condition.accept_deletions,
        )

    # --- confirming ---

    def _release(self, position: int, since: float = 0.0) -> None:
        """Everything that was noticed up to this position is in the entries that were sent."""
        if self._recorder is None:
            return
        writer, waits = self._recorder.writer, self._waits
        if waits and waits[-1].slots == writer.sent:
            waits[-1].position = position
        else:
            waits.append(_Wait(writer.sent, position, since))
        self._settled()

    def _settled(self) -> None:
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
        """Store a closed file before its commit arrives, so that an unconfirmed row rarely outlives its file."""
        self._observer.collect()
        if self._observer.noticed.has_closed:
            self._wake.set()

    async def _ticks(self, recorder: Recorder) -> None:
        while True:
            if recorder.writer.failure:
                raise recorder.writer.failure
            self._observer.tick(scanning=bool(self._round))
            self.received()
            recorder.compact_if_due(busy=bool(self._backlog.files))
            await self._clock.sleep(_TICK_S)

    async def _rounds(self, recorder: Recorder, reading: Reading, uploads: Uploads) -> None:
        while True:
            await self._wake.wait()
            self._wake.clear()
            await recorder.writer.wait_for_room()
            if not self._observer.noticed:
                continue
            began, position = self._clock.monotonic(), self._observer.position
            with recorder.batch(reading, uploads) as batch:
                whole = await self._read_noticed(recorder, batch, began)
                self._scanned = self._scanned or whole
                again = await recorder.append(batch, uploads, Lane.ROUND, self._progress)
            for change in (*again, *batch.deleted_since):
                self._observer.noticed.add(change.path, change.stamp)
            self._round = []
            if self._scanned and not again:
                self._release(position, 0.0 if whole or not batch.reads else began)
            self._wake_backlog.set()
            self.received()

    async def _read_noticed(self, recorder: Recorder, batch: Batch, began: float) -> bool:
        """Returns whether the whole set was scanned."""
        whole = False
        for _ in range(1 + _REREADS):
            noticed, doubt_ns = self._observer.take()
            self._round += noticed.stamps()
            for change in batch.within(noticed.trees):  # the comparison does not know what an earlier pass has read
                noticed.paths.setdefault(change.path, change.stamp)
            if self._set.waits:  # in a scanned set, the next scan corrects it
                recorder.comparing(batch, noticed.trees)
            batch.vanished = bool(noticed.trees)  # a folder may move while it is listed
            try:
                changes = await self._compare(noticed, batch.reading, doubt_ns)
                await self._read(batch, changes)
                self._condition.failure = None
            except ThreefoldError as error:
                if self._set.waits:
                    raise
                self._condition.failure = FilesProblem(FilesProblemKind.FAILING, error.message, error.hint)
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

    async def _compare(self, noticed: Noticed, reading: Reading, doubt_ns: int) -> list[Change]:
        intake = Intake(reading.source, reading.stored, self._backlog, doubt_ns, self._absence)
        intake.is_awaited = self._set.waits
        try:
            few = self._set.waits and not noticed.trees and len(noticed.paths) <= _FEW_FILES
            changes = intake.waited_for(noticed) if few else await asyncio.to_thread(intake.waited_for, noticed)
        finally:
            intake.cancelled = True
        self._learn(noticed, intake)
        return changes

    def _learn(self, noticed: Noticed, intake: Intake) -> None:
        if self._condition.unreadable and noticed.trees:
            self._condition.forget_unreadable(noticed.trees)
        if intake.is_empty_bucket is not None:
            self._condition.is_empty_bucket = intake.is_empty_bucket
        for each in intake.unreadable:
            self._condition.cannot_read(*each)

    async def _read(self, batch: Batch, changes: Sequence[Change]) -> None:
        steps = batch.read(changes)
        few = self._set.waits and len(changes) <= _FEW_FILES and sum(each.size for each in changes) <= _FEW_BYTES
        while next(steps, False) if few else await asyncio.to_thread(next, steps, False):
            few = False
            if batch.has_attributes and batch.reading.stored.takes_attributes is None:
                batch.reading.stored.takes_attributes = await self._may_store_attributes(warn=True)
            await batch.packer.upload_full()

    async def _may_store_attributes(self, *, warn: bool = False) -> bool:
        if (reason := await self._set.gate(Feature.FILE_ATTRIBUTES)) and warn:
            event, hint = "the ACLs and extended attributes of files are not stored yet", "threefold upgrade check"
            log_event(event, level="warning", set=self._set.name, reason=reason, hint=hint)
        return not reason

    async def _look_for_containers(self) -> bool:
        source = self._set.source
        return isinstance(source, Folder) and await asyncio.to_thread(source.look_for_containers)

    async def _review_regularly(self, recorder: Recorder) -> None:
        """Scan again when attributes become possible, or a container has mounted the set."""
        while True:
            await self._clock.sleep(_REVIEW_S)
            if recorder.stored.takes_attributes is False and await self._may_store_attributes():
                recorder.stored.takes_attributes = True
                self._observer.scan_soon()
            if await self._look_for_containers():
                self._observer.scan_soon()

    async def _work_off_backlog(self, recorder: Recorder, reading: Reading, uploads: Uploads) -> None:
        while True:
            await self._wake_backlog.wait()
            self._wake_backlog.clear()
            while self._backlog.files and (changes := await self._take_backlog()):
                with recorder.batch(reading, uploads) as batch:
                    await self._read(batch, changes)
                    again = await recorder.append(batch, uploads, Lane.BACKLOG, self._progress)
                self._is_backlog_sent = not again
                await recorder.writer.wait_for_slots(recorder.writer.sent)
                self._backlog.add(again)
                self._backlog.done(changes)
                self._from_backlog, self._is_backlog_sent = (), False
            self._first_copy = self._first_copy and bool(self._backlog.files)

    async def _take_backlog(self) -> Sequence[Change]:
        self._from_backlog = await asyncio.to_thread(self._backlog.take, WAIT_FILES, _BACKLOG_BYTES)
        return self._from_backlog

    async def _store_deferred(self, recorder: Recorder, reading: Reading, uploads: Uploads) -> None:
        """Store the open and the busy files. They are gaps of their own, and so do not count as pending."""
        while True:
            began = self._clock.monotonic()
            if self._scanned and (noticed := self._observer.take_deferred()):
                self._is_storing_deferred = True
                with recorder.batch(reading, uploads) as batch:
                    await self._read(batch, await self._in_background(noticed, recorder, list))
                    again = await recorder.append(batch, uploads, Lane.DEFERRED, self._progress)
                for change in again:
                    self._observer.defer(change.path, change.stamp)
                self._is_storing_deferred = False
            await self._clock.sleep(
                min(1.0 + _DEFERRED_PAUSE[0] * (self._clock.monotonic() - began), _DEFERRED_PAUSE[1])
            )

    async def _check_regularly(self, recorder: Recorder) -> None:
        """Store what no event announces, without making commits wait."""
        while True:
            await self._clock.sleep(1.0)
            self._condition.busy.expire(self._primary.now_us())
            if self._scanned and not self._round:
                self._observer.review_watches()
                await recorder.record_gaps(self._progress)
            if self._scanned and await asyncio.to_thread(self._needs_scan):
                self._observer.scan_soon()
            if noticed := self._observer.take_unannounced(scan=self._scanned and not self._backlog.files):
                began = self._clock.monotonic()
                await self._in_background(noticed, recorder, self._backlog.add)
                if b"" in noticed.trees:
                    await asyncio.to_thread(self._observer.forget_gone_folders)
                    self._observer.scanned(self._clock.monotonic() - began)
                self._wake_backlog.set()

    def _needs_scan(self) -> bool:
        """Look at the links and the volumes, whose changes have no event. Blocks."""
        if isinstance(self._set.source, Folder):
            self._set.source.look_for_link_targets()
        return self._set.waits and self._absence is not None and self._absence.needs_review()

    async def _in_background(self, noticed: Noticed, recorder: Recorder, use: Callable[[Iterable[Change]], T]) -> T:
        """Compare outside a round, and give the changes to ``use`` in another thread."""
        now_ns = microseconds(self._clock.now()) * 1000
        intake = Intake(self._set.source, recorder.stored, self._backlog, now_ns, self._absence)
        try:
            result = await asyncio.to_thread(use, intake.changes(noticed))
        finally:
            intake.cancelled = True
        self._learn(noticed, intake)
        return result

    # --- what an entry says about the rest ---

    def _progress(self, lane: Lane | None = None) -> Progress:
        """The state once an entry of this lane is stored. It also brings the gaps up to date."""
        recorder, is_sent = self._recorder, lane is Lane.BACKLOG or self._is_backlog_sent
        unstored = self._reporter.unstored(() if is_sent else self._from_backlog)
        if recorder is None or not self._scanned:
            return Progress(*(recorder.completeness[1:] if recorder else (0, NEVER_SCANNED)), 0, unstored)
        now_us, observed = self._primary.now_us(), self._reporter.observed(self._absence)
        recorder.gaps.update(observed, min([now_us, *(each.at_us for each in self._round)]), now_us)
        pending = self._backlog.files - (len(self._from_backlog) if is_sent else 0)
        stamps = [self._observer.complete_to, *self._observer.noticed.stamps()]
        stamps += self._round if lane is not Lane.ROUND else ()
        stamps += [self._backlog.earliest] if pending and self._backlog.earliest else []
        positions, unreadable = [each.after for each in stamps], self._condition.unreadable
        if unreadable and recorder.completeness.pending > 0:
            positions.append(recorder.completeness.up_to)  # a scan gives these paths later stamps
        else:
            positions += [change.stamp.after for change, _ in unreadable.values()]
        return Progress(min(positions), pending + len(unreadable), min(each.earliest_us for each in stamps), unstored)
