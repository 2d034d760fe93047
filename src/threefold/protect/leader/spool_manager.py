"""The spool: a file for WAL on the DRaaS server's disk, used while fewer than two stores answer.

The setting [failover] without_quorum = "spool" enables it. It is the exception to invariant 1. WAL is confirmed to the
primary only after these steps, so that the risk is always declared first:

1. The bytes are on this server's disk.
2. The declaration ("changes from LSN x on may be missing") is on every store that answers. If none answers, it is in
   the spool, and is written to the stores as soon as they answer.

The appender does not know about the spool. It keeps the entries that it has accepted. All later WAL is in the spool and
is fed to the appender in order, as fast as entries settle, so memory use is bounded. When the appender has caught up,
it receives new WAL directly again. When it has settled the last byte of the spool, a closing record is written to the
stores and the file is deleted.

A process that dies leaves the spool file. The next leader continues it if the log still ends within it, on the same
timeline and under the same switch. If the primary lacks these bytes, a new part of the log begins after them. A spool
that does not fit is set aside and reported: the log has continued without it, and has only what a store had received.

The file is ``{log}.spool`` and only its owner can read it. It begins with a line of JSON (the log that the WAL belongs
to, and the declaration for the stores). Frames follow:

    offset  size
         0     8  LSN of the first byte
         8     4  length
        12     4  CRC-32 of the bytes
        16     .  WAL

When `append` returns, the bytes are on disk. An incomplete frame at the end was never confirmed, and is ignored. An
invalid frame before a valid one is damage: what follows it was confirmed, so the file is left as it is. The log reads
the file from the front while new frames are appended. The file is deleted when the log has all of it.
"""

from __future__ import annotations

import asyncio
import errno
import json
import os
import struct
import zlib
from collections.abc import Callable, Coroutine, Mapping
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, BinaryIO, Final

from threefold.kernel.clock import Clock
from threefold.kernel.crypto.keys import Keyring
from threefold.kernel.disk.atomic_file import sync_folder
from threefold.kernel.errors import Damaged
from threefold.kernel.lsn import Lsn
from threefold.kernel.parsing.json_records import from_json, refuse_later_fields, to_json
from threefold.kernel.report import Report
from threefold.storage.quorum import degraded
from threefold.storage.quorum.appender import Appender
from threefold.storage.quorum.declarations import declare
from threefold.storage.quorum.degraded import DRAINED, Declaration
from threefold.storage.quorum.log_writer import LogWriter
from threefold.storage.stores.store import ObjectStore

_FRAME: Final = struct.Struct(">QII")
MAX_FRAME_BYTES: Final = 2**20

# If entries wait and none has settled for this long, the stream counts as stalled: fewer than two stores answer.
STALLED_S: Final = 4.0
# How many bytes the appender receives ahead of what it has settled.
_AHEAD_BYTES: Final = 4 * 1024 * 1024
_POLL_S: Final = 0.2
_DECLARE_INTERVAL_S: Final = 1.0


class SpoolFile:
    """An open spool file, with contiguous WAL of one log and one timeline from ``start`` to ``end``.

    All calls block, so the event loop should make them in a thread.
    """

    def __init__(self, path: Path, log: int, declaration: Declaration, end: Lsn, size: int) -> None:
        """Open the existing spool file for appending, and cut off everything after its first ``size`` bytes."""
        self.path = path
        self.log = log
        self.declaration = declaration
        self.end = end
        self._file = os.open(path, os.O_RDWR | os.O_CLOEXEC)
        self._size = size
        os.ftruncate(self._file, size)
        os.lseek(self._file, size, os.SEEK_SET)
        # The frame to read next: (LSN of its first byte, offset in the file).
        self._next = (declaration.start, self._first())

    @property
    def start(self) -> Lsn:
        """Return the LSN of the first byte of WAL in the spool."""
        return self.declaration.start

    @property
    def size(self) -> int:
        """Return the size of the file in bytes, including its first line and the headers of its frames."""
        return self._size

    @classmethod
    def begin(cls, path: Path, log: int, declaration: Declaration) -> SpoolFile:
        """Create an empty spool file durably, and open it. Raises OSError, also if the file exists."""
        path.parent.mkdir(parents=True, exist_ok=True)
        head = json.dumps({"log": log, "declaration": to_json(declaration)}).encode() + b"\n"
        file = os.open(path, os.O_CREAT | os.O_EXCL | os.O_WRONLY | os.O_CLOEXEC, 0o600)
        try:
            if os.write(file, head) < len(head):
                raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC), str(path))
            os.fsync(file)
        except OSError:
            path.unlink()  # a later start would take an incomplete first line for damage
            raise
        finally:
            os.close(file)
        sync_folder(path.parent)
        return cls(path, log, declaration, declaration.start, len(head))

    @classmethod
    def found(cls, path: Path, *, drained: bool = False) -> SpoolFile | None:
        """Open the spool file that an earlier process left, or return None if there is none.

        An incomplete last frame is cut off. Raises Damaged if the file is no spool, or has confirmed changes after a
        damaged frame. With ``drained``, the log has all of the spool's changes, so a damaged frame only ends the spool.
        """
        if not path.exists():
            return None
        with path.open("rb") as file:
            line = file.readline(MAX_FRAME_BYTES)
            try:
                head = json.loads(line[: line.index(b"\n")])
                record = head["declaration"]
                refuse_later_fields(Declaration, record)
                declaration = from_json(Declaration, record, end=None)
                log = int(head["log"])
            except (ValueError, TypeError, KeyError, OverflowError) as error:
                raise Damaged(f"{path} is not a spool file") from error
            end = declaration.start
            size = len(line)
            while (frame := _frame_at(file, size)) and frame[0] == end:
                end = Lsn(end + frame[1])
                size += _FRAME.size + frame[1]
            if not drained and ((frame and frame[1]) or _has_later_frame(file, size, end, first=size == len(line))):
                raise Damaged(
                    f"{path} is damaged at {end}, and has saves after it",
                    hint="move the file away, and keep it: `threefold protect` then takes the WAL that the primary "
                    "still has",
                )
        return cls(path, log, declaration, end, size)

    def append(self, at: Lsn, data: bytes) -> None:
        """Append WAL that begins at the LSN ``at``, the spool's end, and return when it is on disk.

        Raises OSError if the write fails; the spool is unchanged then.
        """
        if at != self.end:
            raise ValueError(f"bytes at {at} do not follow the end of the spool, {self.end}")
        frame = _FRAME.pack(self.end, len(data), zlib.crc32(data)) + data
        try:
            written = 0
            while written < len(frame):
                written += os.pwrite(self._file, memoryview(frame)[written:], self._size + written)
            os.fdatasync(self._file)
        except OSError:
            os.ftruncate(self._file, self._size)
            raise
        self._size += len(frame)
        self.end = Lsn(self.end + len(data))

    def read(self, at: Lsn) -> bytes:
        """Return the WAL from the LSN ``at`` to the end of its frame, or no bytes at the end of the spool.

        Reading in ascending order is fastest. Raises Damaged if the frame has a wrong CRC.
        """
        if at < self._next[0]:
            self._next = (self.start, self._first())
        start, offset = self._next
        while offset < self._size:
            _, length, crc = _FRAME.unpack(os.pread(self._file, _FRAME.size, offset))
            if at < start + length:
                data = os.pread(self._file, length, offset + _FRAME.size)
                if zlib.crc32(data) != crc:
                    raise Damaged(f"{self.path} is damaged after {start}")
                self._next = (start, offset)
                return data[at - start :]
            start = Lsn(start + length)
            offset += _FRAME.size + length
            self._next = (start, offset)
        return b""

    def bytes(self, begin: Lsn, end: Lsn) -> bytes:
        """Return the WAL from ``begin`` to ``end``, across frames. The result is shorter if the spool ends earlier."""
        parts = []
        at = begin
        while at < end and (data := self.read(at)):
            parts.append(data)
            at = Lsn(at + len(data))
        return b"".join(parts)[: end - begin]

    def retire(self) -> Path:
        """Close and rename a spool whose WAL is all in the log, and return the new path.

        The file is kept until the stores have the closing record.
        """
        return self._rename(f"{self.start:016x}{DRAINED}")

    def set_aside(self, unique: str) -> Path:
        """Close and rename a spool that no longer fits the log, and return the new path.

        Its WAL is never applied; an operator may inspect it. ``unique`` becomes a part of the new name.
        """
        return self._rename(f"{unique}.aside")

    def _rename(self, suffix: str) -> Path:
        """Close the file, durably add ``suffix`` to its name, and return the new path."""
        self.close()
        renamed = self.path.with_name(f"{self.path.name}.{suffix}")
        self.path.rename(renamed)
        sync_folder(self.path.parent)
        return renamed

    def close(self) -> None:
        """Close the descriptor. The spool file stays on the disk."""
        os.close(self._file)

    def _first(self) -> int:
        """Return the file offset of the first frame, which follows the line of JSON."""
        return os.pread(self._file, 65536, 0).index(b"\n") + 1


def _frame_at(file: BinaryIO, offset: int) -> tuple[int, int] | None:
    """Return the LSN and the length of the frame at ``offset``, or None if it is incomplete or has a wrong CRC."""
    file.seek(offset)
    if len(head := file.read(_FRAME.size)) < _FRAME.size:
        return None
    start, length, crc = _FRAME.unpack(head)
    complete = offset + _FRAME.size + length <= os.fstat(file.fileno()).st_size
    return (start, length) if complete and zlib.crc32(file.read(length)) == crc else None


def _has_later_frame(file: BinaryIO, offset: int, end: int, *, first: bool) -> bool:
    """Decide whether confirmed WAL follows the invalid frame at ``offset``, which means damage and not a crash.

    A crash leaves at most one incomplete frame. So there is damage if too many bytes follow for one frame, or if they
    contain a valid frame. ``end`` is the LSN after the last valid frame, and a later frame begins shortly after it. For
    the ``first`` frame, that LSN comes from the first line, which has no checksum: unless the frame repeats it, any LSN
    counts.
    """
    file.seek(offset)
    rest = memoryview(file.read(_FRAME.size + MAX_FRAME_BYTES + 1))
    if len(rest) > _FRAME.size + MAX_FRAME_BYTES:
        return True
    starts = range(2**64) if first and int.from_bytes(rest[:8]) != end else range(end + 1, end + 2 * MAX_FRAME_BYTES)
    for at in range(_FRAME.size, len(rest)):
        start, length, crc = _FRAME.unpack_from(rest, at - _FRAME.size)
        if start in starts and 0 < length <= len(rest) - at and zlib.crc32(rest[at : at + length]) == crc:
            return True
    return False


@dataclass(frozen=True, slots=True)
class SpoolLocation:
    """The path of the spool file and its maximum size."""

    path: Path
    max_bytes: int


class SpoolManager:
    """Manages the spool while this server leads for one site, over all of its epochs."""

    def __init__(
        self,
        place: SpoolLocation,
        stores: Mapping[str, ObjectStore],
        keyring: Keyring,
        clock: Clock,
        report: Report,
        *,
        host: str,
        switch: int,
    ) -> None:
        """Open the spool that an earlier run has left at ``place``, if any, and note the drained spools there."""
        self._place = place
        self._stores = stores
        self._keyring = keyring
        self._clock = clock
        self._report = report
        self._host = host
        self._switch = switch
        self._lock = asyncio.Lock()
        self._declared: set[str] = set()
        self._drained: dict[Path, Declaration] = {}  # drained, but no store has the closing record yet
        for path in place.path.parent.glob(f"{place.path.name}.*{degraded.DRAINED}"):
            if (left := SpoolFile.found(path, drained=True)) is not None:
                left.close()
                self._drained[path] = replace(left.declaration, end=left.end)
        self._full = False
        self.spool = SpoolFile.found(place.path)
        self._settled: Callable[[], Lsn] = lambda: Lsn(0)  # returns the current epoch's settled LSN
        self.active = False  # new bytes go to the spool
        self.taken = Lsn(0)  # the end of all bytes given to the spool
        self.kept: Lsn | None = None  # the end of the bytes that may be confirmed: on this disk, and declared

    # --- at the start of an epoch ---

    def matching_spool(self, log: int, timeline: int, at: Lsn) -> SpoolFile | None:
        """Return the existing spool if it can continue a log that ends at ``at``, and otherwise None.

        The spool must have the same log, timeline and switch, and begin at or before ``at``. The log may already have
        gone beyond the spool's end.
        """
        spool = self.spool
        if spool is None or (spool.log, spool.declaration.timeline) != (log, timeline):
            return None
        if spool.declaration.switch != self._switch or spool.start > at:
            return None
        return spool

    def adopt(self, appender: Appender, *, fits: bool) -> None:
        """Take an existing spool into a new epoch, so that its WAL is fed to the epoch's ``appender``.

        ``fits`` is the candidate's finding whether the spool continues the log. If it does not, the spool is set aside
        and the possible loss is logged.
        """
        self.active = False
        self.kept = None
        self._settled = lambda: appender.settled
        spool = self.spool
        if spool is None:
            return
        if not fits:
            self.spool = None
            aside = spool.set_aside(self._clock.new_id()[:8])
            self._report(
                "the spool no longer fits the log and was set aside: its changes were confirmed, and may be lost",
                level="error",
                file=str(aside),
                start=str(spool.start),
                end=str(spool.end),
            )
            return
        self.active = appender.received < spool.end
        self.taken = self.kept = spool.end
        self._report("draining the spool", at=str(appender.received), end=str(spool.end))

    # --- called by the stream ---

    async def begin(self, log: int, epoch: int, timeline: int, appender: Appender) -> None:
        """Start spooling: send new WAL to the spool from now on, beginning with the bytes that are not settled.

        These bytes may be confirmed only after they are on disk, and the declaration was sent to the stores.
        """
        settled = appender.settled
        wal = appender.unsettled_wal()
        spool = self.spool
        self.active = True
        if spool is not None and spool.end <= settled:
            self._retire(spool)
            spool = None
        elif spool is not None:  # the spool was not drained completely
            wal = wal[spool.end - settled :]
        wal_start = spool.end if spool else settled
        self.taken = Lsn(wal_start + len(wal))
        async with self._lock:
            if spool is None:
                at = self._clock.now().isoformat(timespec="seconds")
                declaration = Declaration(
                    epoch=epoch, timeline=timeline, start=settled, at=at, host=self._host, switch=self._switch
                )
                try:
                    spool = self.spool = await asyncio.to_thread(SpoolFile.begin, self._place.path, log, declaration)
                except OSError as error:  # commits wait, as without a spool, and the caller tries again
                    self.active = False
                    self._report_full((error.strerror or "unknown reason").lower())
                    return
                self._declared = set()
            rest = await self._put(spool, wal)
            await self._declare()
            self.kept = spool.end
            if rest:  # the stores are back, and the appender has these bytes
                self._end(spool)
                return
        self._report(
            "too few stores answer, saves are kept on this disk alone",
            level="error",
            start=str(spool.start),
            file=str(spool.path),
            declared_on=", ".join(sorted(self._declared)) or "no store yet",
        )

    async def keep(self, data: bytes) -> bytes:
        """Write newly received WAL to the spool, after which it may be confirmed to the primary.

        Normally returns no bytes. If the spool is full, the call waits until the log has settled all of the spool, and
        returns the bytes that did not fit. The caller gives those to the log.
        """
        self.taken = Lsn(self.taken + len(data))
        async with self._lock:
            spool = self.spool
            if spool is None:  # `begin` has ended a full spool, or could not create one, while these bytes waited
                return data
            rest = await self._put(spool, data)
            self.kept = spool.end
            if rest:
                self._end(spool)
        return rest

    def _end(self, spool: SpoolFile) -> None:
        """Close a spool that is full and drained. A spool never shrinks, so new WAL goes to the log directly."""
        self.active = False
        self.taken = spool.end
        self._full = False
        self._retire(spool)

    async def _put(self, spool: SpoolFile, data: bytes) -> bytes:
        """Append WAL to the spool in frames, and wait while the spool or the disk is full.

        Returns no bytes when all are written. Once a full spool is completely settled in the log, returns the remaining
        bytes instead.
        """
        for at in range(0, len(data), MAX_FRAME_BYTES):
            piece = data[at : at + MAX_FRAME_BYTES]
            while True:
                if spool.size + len(piece) <= self._place.max_bytes:
                    try:
                        await _finish_if_cancelled(asyncio.to_thread(spool.append, spool.end, piece))
                    except OSError as error:
                        why = (error.strerror or "unknown reason").lower()
                    else:
                        break
                else:
                    why = "it has reached its maximum size"
                if self._settled() >= max(spool.end, spool.start + 1):  # an empty spool too, once the log has moved
                    return data[at:]
                self._report_full(why)
                await self._clock.sleep(_POLL_S)
        self._full = False
        return b""

    def _report_full(self, reason: str) -> None:
        """Log that commits wait because the spool takes no WAL, once until it has taken some again."""
        if not self._full:
            self._full = True
            self._report("the spool takes no more: saves wait", level="error", reason=reason)

    # --- background tasks ---

    async def feed(self, writer: LogWriter, moving: Callable[[], bool]) -> None:
        """Pass the spool's WAL to the log as fast as it settles, and retire the spool when the log has all of it.

        Runs until cancelled. ``moving`` returns whether an entry has settled recently. If so, and the log has nearly
        caught up, new WAL goes to the log directly again.
        """
        appender = writer.appender
        while True:
            spool = self.spool
            if spool is None:
                await self._clock.sleep(_POLL_S)
                continue
            if appender.received < spool.end:
                await writer.wait_for_room(_AHEAD_BYTES)
                writer.offer(await asyncio.to_thread(spool.read, appender.received))
                continue
            if self._lock.locked():  # `_put` still uses the file, and its caller ends a spool that is full
                await self._clock.sleep(_POLL_S / 4)
                continue
            if self.active and appender.received == self.taken:
                near = appender.settled > spool.start and self.taken - appender.settled < _AHEAD_BYTES
                self.active = not (appender.settled == self.taken or (near and moving()))
            if not self.active and appender.settled >= spool.end:
                self._retire(spool)
            await self._clock.sleep(_POLL_S / 4)

    async def declare(self) -> None:
        """Keep writing the spool's declaration, and later its closing record, to the stores that lack it.

        Runs until cancelled.
        """
        while True:
            await self._clock.sleep(_DECLARE_INTERVAL_S)
            if self.spool is not None and len(self._declared) < len(self._stores):
                await self._declare()
            await self._declare_drained()

    async def _declare(self) -> None:
        """Make one attempt to write the current spool's declaration to the stores that do not have it yet."""
        if self.spool is not None:
            self._declared |= await self._create(self.spool.declaration, set(self._stores) - self._declared)

    def _retire(self, spool: SpoolFile) -> None:
        """Take a spool out of use once the log has all of its WAL, so that no bytes are added to it.

        The file is renamed. `declare` informs the stores, and then deletes the file.
        """
        self.spool = None
        self.kept = None
        self._drained[spool.retire()] = replace(spool.declaration, end=spool.end)

    async def _declare_drained(self) -> None:
        """Write the closing record of each drained spool, and delete its file once a store has that record."""
        for path, over in list(self._drained.items()):
            if await self._create(over, set(self._stores)):
                path.unlink()
                del self._drained[path]
                self._report("the spool is drained: nothing is missing", start=str(over.start), end=str(over.end))

    async def _create(self, declaration: Declaration, on: set[str]) -> set[str]:
        """Write a declaration to the stores named in ``on``, and return the names of those that have it now."""
        return await declare(declaration, {n: self._stores[n] for n in sorted(on)}, self._keyring, self._clock)


async def _finish_if_cancelled(work: Coroutine[Any, Any, None]) -> None:
    """Wait for work in a thread even when cancelled, so that no other task runs before the thread has finished."""
    task = asyncio.ensure_future(work)
    try:
        await asyncio.shield(task)
    except asyncio.CancelledError:
        await asyncio.gather(task, return_exceptions=True)
        raise
