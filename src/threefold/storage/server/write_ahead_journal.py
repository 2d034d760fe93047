"""The append-only journal: a write-ahead log of all changes of this server, with group commit.

`append` adds a record to the current batch and returns its future position. `durable` waits until that batch is on the
disk. One thread writes a batch with one pwrite and one fdatasync, while the next batch is collected. If only one
request waits and the disk is fast, the event loop writes the batch itself, because switching to the thread and back
costs more processor time than the write.

Invariants:
- A request is answered only after its batch is durable. Batches become durable in order (journal_format.py).
- After a failed write or fdatasync, no request is acknowledged again: the kernel may have dropped the pages, and a
  later fdatasync may still succeed (Rebello et al., "Can Applications Recover from fsync Failures?", ATC 2020; the
  PostgreSQL fsyncgate). The process exits, and the next start writes the last batch again (journal_replay.py).
- A batch counts as durable only while its file is still linked in the folder. So the server acknowledges nothing after
  its data folder was emptied.
- Compaction always empties the oldest file first (journal_compaction.py). So a delete record is needed only as long as
  its file exists, and the file numbers have no gaps: a missing file is detected.
"""

from __future__ import annotations

import asyncio
import errno
import os
from collections.abc import Callable
from concurrent.futures import Future as ThreadFuture
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from queue import SimpleQueue
from threading import Thread

from threefold.kernel.clock import Clock
from threefold.kernel.disk.atomic_file import sync_folder
from threefold.kernel.errors import ThreefoldError, Unavailable
from threefold.kernel.report import log_event
from threefold.storage.server.durable_io import DiskFull, NoNextFile, write_all
from threefold.storage.server.journal_file import JournalFile
from threefold.storage.server.journal_format import PAGE, SALT_BYTES, FileHeader, RecordKind, encode, record_bytes
from threefold.storage.server.object_metadata import JournalPosition

# Called once: with None when the batch is durable, or with the error that stopped the journal.
DurableCallback = Callable[[ThreefoldError | None], None]
_QUICK_S = 0.002
_END_BYTES = record_bytes(8, 0)


@dataclass(slots=True)
class _Batch:
    """The records of one group commit, to be written at ``start`` of ``file``, and the callbacks that wait for it."""

    number: int
    file: JournalFile
    start: int
    parts: list[bytes] = field(default_factory=list)
    waiting: list[DurableCallback] = field(default_factory=list)


@dataclass(frozen=True, slots=True)
class JournalState:
    """The state of the journal that replay found."""

    files: dict[int, JournalFile]  # in ascending order, with the active file and without the spare
    spare: JournalFile | None
    end: int
    batch: int  # the newest batch ever used
    first: int


class Journal:
    """Appends records to the journal's files, and makes them durable in batches.

    Use it from one event loop only. Its thread accesses only closed batches.
    """

    def __init__(
        self,
        folder: Path,
        state: JournalState,
        *,
        file_bytes: int,
        clock: Clock,
        quick_s: float = _QUICK_S,
    ) -> None:
        """Continue the journal from the ``state`` that the replay has found, and start its writing thread.

        The event loop writes a batch itself only if the last write took no longer than ``quick_s``.
        """
        self._folder = folder
        self._clock = clock
        self.quick_s = quick_s
        self._file_bytes = file_bytes
        self._loop = asyncio.get_running_loop()
        self.files = dict(state.files)
        self._active = self.files[max(self.files)]
        self._end = state.end
        self._first = state.first
        self._open_batch = _Batch(state.batch + 1, self._active, state.end)
        self._in_flight: list[_Batch] = []  # closed batches, not yet durable; if `_writing`, the first is being written
        self._writing = False
        self.corked = False  # set by a caller that appends records and then calls `uncork`, without an await between
        self._write_seconds = 0.0  # seconds that the last write took
        self.durable_batch = state.batch
        self.failure: ThreefoldError | None = None
        self.on_failure: Callable[[], None] = lambda: None
        self._queue: SimpleQueue[_Batch | None] = SimpleQueue()
        self._maker = ThreadPoolExecutor(1, "journal-files")
        self._spare: ThreadFuture[JournalFile] = ThreadFuture()
        if state.spare is None:
            self._prepare_spare()
        else:
            self._spare.set_result(state.spare)
        self._thread = Thread(target=self._commit_batches, name="journal", daemon=True)
        self._thread.start()

    # collecting records, on the event loop

    def append(self, kind: RecordKind, meta: bytes, body: bytes = b"") -> JournalPosition:
        """Append a record. It is durable only after `durable(place.batch)`.

        Raises NoNextFile, or the error that stopped the journal.
        """
        if self.failure is not None:
            raise self.failure
        size = record_bytes(len(meta), len(body))
        if self._end + size + _END_BYTES > self._active.size:
            self._begin_next_file(size)
        batch = self._open_batch
        if not (self.corked or batch.parts or self._writing):
            # All records appended in this event-loop iteration are written together.
            self._loop.call_soon(self._send)
        file, position = self._active.header, self._end
        head = encode(file.salt, kind, batch.number, position, batch.start, meta, body)
        batch.parts += (head, body, bytes(size - len(head) - len(body)))
        self._end += size
        body_crc = int.from_bytes(head[12:16], "little")
        return JournalPosition(file.number, position, position + len(head), len(body), body_crc, batch.number, size)

    def uncork(self) -> None:
        """Start to write the records that were appended while ``corked`` was set.

        This saves the event-loop iteration for which `append` would otherwise wait.
        """
        self.corked = False
        self._send()

    def when_durable(self, batch: int, callback: DurableCallback) -> None:
        """Call ``callback`` when ``batch``, which is not durable yet, becomes durable or fails.

        Raises the error that stopped the journal.
        """
        if self.failure is not None:
            raise self.failure
        for sent in self._in_flight:
            if sent.number == batch:
                sent.waiting.append(callback)
                return
        self._open_batch.waiting.append(callback)

    async def durable(self, batch: int) -> None:
        """Wait until ``batch`` is on the disk. Raises the error that stopped the journal."""
        if batch <= self.durable_batch:
            return
        answer = self._loop.create_future()
        self.when_durable(batch, partial(_settle, answer))
        await answer

    @property
    def newest_batch(self) -> int:
        """Return the number of the newest batch with records. Once it is durable, all appended records are."""
        return self._open_batch.number if self._open_batch.parts else self._open_batch.number - 1

    @property
    def bytes_used(self) -> int:
        """Return the size of all journal files, counting the active one only up to its last record."""
        return sum(file.size for file in self.files.values()) - self._active.size + self._end

    @property
    def active_number(self) -> int:
        """Return the number of the journal file to which records are being appended."""
        return self._active.header.number

    def check_linked(self) -> None:
        """Check that the active journal file still exists, and otherwise stop the journal and raise Vanished.

        If the journal has already stopped, this raises the error that stopped it.
        """
        if self.failure is not None:
            raise self.failure
        try:
            self._active.check_linked()
        except ThreefoldError as gone:
            self.fail(gone)
            raise

    def fail(self, why: ThreefoldError) -> None:
        """Stop the journal: from now on no request is acknowledged."""
        if self.failure is not None:
            return
        self.failure = why
        for batch in [*self._in_flight, self._open_batch]:
            _notify(batch, why)
        self.on_failure()

    def _send(self) -> None:
        """Start to write the next batch to the disk, unless a write is in progress or there are no records.

        The event loop writes the batch itself if at most one request waits and the disk is fast. Otherwise the thread
        does.
        """
        if self._writing or self.failure is not None:
            return
        if not self._in_flight:
            if not self._open_batch.parts:
                return
            self._close_batch()
        self._writing = True
        batch = self._in_flight[0]
        if len(batch.waiting) <= 1 and self._write_seconds <= self.quick_s:
            self._committed(batch, self._write(batch))
        else:
            self._queue.put(batch)

    def _close_batch(self) -> None:
        """Queue the open batch for writing, and open a new one for later records."""
        batch = self._open_batch
        self._in_flight.append(batch)
        self._open_batch = _Batch(batch.number + 1, self._active, self._end)

    def _begin_next_file(self, needed: int) -> None:
        """End the active journal file with an END record, and continue in the spare file.

        ``needed`` is the size of the record that did not fit. Raises NoNextFile or DiskFull if the spare file could not
        be created.
        """
        if needed + _END_BYTES + PAGE > self._file_bytes:
            raise ValueError("a record must fit into a journal file")
        try:
            spare = self._spare.result()
        except OSError as error:
            self._prepare_spare()
            if error.errno in {errno.ENOSPC, errno.EDQUOT}:
                raise DiskFull("the disk is full: the next journal file cannot be created") from error
            reason = os.strerror(error.errno or 0).lower()
            raise NoNextFile(f"the next journal file cannot be created: {reason}") from error
        batch = self._open_batch
        if not batch.parts and not self._writing:
            self._loop.call_soon(self._send)
        meta = spare.header.number.to_bytes(8, "little")
        batch.parts.append(
            encode(self._active.header.salt, RecordKind.END, batch.number, self._end, batch.start, meta, b"")
        )
        self._active = spare
        self._end = PAGE
        self.files[spare.header.number] = spare
        self._close_batch()
        self._prepare_spare()

    def _prepare_spare(self) -> None:
        """Start to create the next journal file in a background thread, so that it is ready when it is needed."""
        header = FileHeader(self._active.header.number + 1, os.urandom(SALT_BYTES), self._first)
        self._spare = self._maker.submit(JournalFile.make, self._folder, header, self._file_bytes)

    # the thread

    def _commit_batches(self) -> None:
        """Run the journal's thread: write each queued batch and report it to the event loop, until closed or failed."""
        while (batch := self._queue.get()) is not None:
            failure = self._write(batch)
            self._loop.call_soon_threadsafe(self._committed, batch, failure)
            del batch  # it keeps its file open, and the disk gets a removed file's room only when that is closed
            if failure is not None:
                return

    def _write(self, batch: _Batch) -> ThreefoldError | None:
        """Write a batch and sync it to the disk. Returns None if it is durable, and otherwise the error.

        This runs in the thread or in the event loop. `_writing` ensures that only one of them writes.
        """
        began = self._clock.monotonic()
        try:
            write_all(batch.file.fd, b"".join(batch.parts), batch.start)
            os.fdatasync(batch.file.fd)
            batch.file.check_linked()
        except ThreefoldError as gone:
            return gone
        except OSError as error:
            return Unavailable(
                f"the journal could not be written: {error.strerror}",
                hint="check the disk; nothing that was acknowledged is affected",
            )
        self._write_seconds = self._clock.monotonic() - began
        return None

    def _committed(self, batch: _Batch, failure: ThreefoldError | None) -> None:
        """Handle the end of a batch's write: notify its callbacks and start the next, or stop after a ``failure``."""
        if failure is not None:
            self.fail(failure)
        if self.failure is not None:
            return
        self._in_flight.pop(0)
        self._writing = False
        self.durable_batch = batch.number
        gathered = bool(self._in_flight or self._open_batch.parts)
        _notify(batch, None)
        # Records that the callbacks appended are written in a new event-loop iteration. Writing them from here would
        # nest the writes of a client that pipelines its requests.
        if gathered:
            self._send()

    # the end of a file, and of the journal

    async def drop_before(self, first: int) -> None:
        """Record durably that files below ``first`` are not needed, then remove them."""
        place = self.append(RecordKind.FIRST, first.to_bytes(8, "little"))
        await self.durable(place.batch)
        self._first = first
        gone = [number for number in self.files if number < first]
        paths = [self.files.pop(number).path for number in sorted(gone)]
        await self._loop.run_in_executor(self._maker, _remove, self._folder, paths)

    async def close(self) -> None:
        """Make all records durable, add a CLOSED record, and stop the threads."""
        if self.failure is None:
            await self.durable(self.newest_batch)
            with suppress(NoNextFile):
                await self.durable(self.append(RecordKind.CLOSED, b"").batch)
        self._queue.put(None)
        await self._loop.run_in_executor(None, self._thread.join)
        await self._loop.run_in_executor(None, self._maker.shutdown)


def _notify(batch: _Batch, failure: ThreefoldError | None) -> None:
    """Tell all callbacks that wait for a batch that it is durable, or pass them the journal's ``failure``."""
    for callback in batch.waiting:
        try:
            callback(failure)
        except Exception:  # noqa: BLE001 - an error in one callback must not affect the others
            log_event("a durability callback failed", level="error", exc_info=True)


def _settle(answer: asyncio.Future[None], failure: ThreefoldError | None) -> None:
    """Complete the future on which `Journal.durable` waits: with success, or with the journal's ``failure``."""
    if answer.done():  # the caller was cancelled
        return
    if failure is None:
        answer.set_result(None)
    else:
        answer.set_exception(failure)


def _remove(folder: Path, paths: list[Path]) -> None:
    """Delete journal files that are no longer needed, and sync their folder."""
    for path in paths:
        path.unlink(missing_ok=True)
    sync_folder(folder)
