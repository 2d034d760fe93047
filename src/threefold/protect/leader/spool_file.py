"""The spool file: WAL on the DRaaS server's disk while fewer than two stores answer ([failover] without_quorum).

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

import errno
import json
import os
import struct
import zlib
from pathlib import Path
from typing import BinaryIO, Final

from threefold.kernel.disk.atomic_file import sync_folder
from threefold.kernel.errors import Damaged
from threefold.kernel.lsn import Lsn
from threefold.storage.quorum.degraded import DRAINED, Declaration

_FRAME: Final = struct.Struct(">QII")
MAX_FRAME_BYTES: Final = 2**20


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
        head = json.dumps({"log": log, "declaration": declaration.record()}).encode() + b"\n"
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
                declaration = Declaration(**{**record, "start": Lsn(record["start"]), "end": None})
                log, end, size = int(head["log"]), declaration.start, len(line)
            except (ValueError, TypeError, KeyError, OverflowError) as error:
                raise Damaged(f"{path} is not a spool file") from error
            while (frame := _frame_at(file, size)) and frame[0] == end:
                end, size = Lsn(end + frame[1]), size + _FRAME.size + frame[1]
            if not drained and ((frame and frame[1]) or _has_later_frame(file, size, end, first=size == len(line))):
                raise Damaged(
                    f"{path} is damaged at {end}, and has confirmed changes after it",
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
            start, offset = Lsn(start + length), offset + _FRAME.size + length
            self._next = (start, offset)
        return b""

    def bytes(self, begin: Lsn, end: Lsn) -> bytes:
        """Return the WAL from ``begin`` to ``end``, across frames. The result is shorter if the spool ends earlier."""
        parts, at = [], begin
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
