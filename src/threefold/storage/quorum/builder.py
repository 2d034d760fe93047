"""Builds segments from settled WAL. Pure.

A segment is complete when the first entry after it arrives: only then is it known which slot holds the byte after its
end, where readers continue. The first segment of a new timeline also contains the bytes before the fork, as the first
WAL segment file of a new timeline does in PostgreSQL.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Final

from threefold.kernel.lsn import Lsn
from threefold.storage.quorum.history import wal_of
from threefold.storage.quorum.objects import CompressedWal, LogObject

# Pieces of at least this size keep their own zstd frame. Smaller ones are joined, because they compress better
# together.
LARGE_BYTES: Final = 64 * 1024


@dataclass(slots=True)
class SettledWal:
    """A piece of settled WAL that begins at ``start``, and the slot that holds it.

    ``compressed`` is all of ``data`` as one zstd frame, or None if no such frame is at hand.
    """

    timeline: int
    start: Lsn
    data: bytes
    epoch: int
    slot: int
    compressed: bytes | None = None


@dataclass(frozen=True, slots=True)
class WholeSegment:
    """A segment to write: its bytes in pieces, and the slot that holds the byte after its end."""

    timeline: int
    start: Lsn
    end: Lsn
    parts: tuple[bytes | CompressedWal, ...]
    next_epoch: int
    next_slot: int

    @property
    def size(self) -> int:
        """Return the bytes of its pieces, of which the small ones are not compressed yet."""
        return sum(len(part.compressed if isinstance(part, CompressedWal) else part) for part in self.parts)


class SegmentBuilder:
    """Joins settled WAL, which it takes in order, into segments, and appends each complete segment to `whole`."""

    def __init__(self, start: Lsn, segment_bytes: int, large_bytes: int = LARGE_BYTES) -> None:
        """Begin the first segment at ``start``, the first byte that is in no segment yet.

        That is the first byte of the log, or a segment boundary.
        """
        self._segment_bytes = segment_bytes
        self._large_bytes = large_bytes
        self._start = start
        self._parts: list[bytes | CompressedWal] = []  # the segment's pieces so far
        self._small = bytearray()  # the small pieces after them, not yet joined
        self._size = 0
        self._timeline = 0
        self.whole: deque[WholeSegment] = deque()

    @property
    def end(self) -> Lsn:
        """Return the LSN at the end of the WAL that the builder has taken so far."""
        return Lsn(self._start + self._size)

    def feed(self, settled: SettledWal) -> None:
        """Add the next settled WAL to the current segment, and skip bytes that were already added.

        Raises ValueError if the WAL would leave a gap.
        """
        self._timeline = settled.timeline
        data = settled.data
        skip = self._start + self._size - settled.start  # the bytes that were added before
        room = self._segment_bytes - self._start % self._segment_bytes - self._size
        if skip == 0 and len(data) <= room and len(data) < self._large_bytes:  # the usual case, in fewer steps
            self._small += data
            self._size += len(data)
            return
        if skip < 0:
            raise ValueError(f"bytes {self.end} to {settled.start} are missing")
        place = skip
        while place < len(data):
            boundary = Lsn((self._start // self._segment_bytes + 1) * self._segment_bytes)
            if self.end == boundary:
                self._close(settled.epoch, settled.slot)
                continue
            part = data[place : place + (boundary - self.end)]
            self._size += len(part)
            place += len(part)
            if len(part) < self._large_bytes:
                self._small += part
            else:
                self._gather_small()
                if settled.compressed is not None and len(part) == len(data):  # the frame holds all of `data`
                    # A copy, because the result of zstandard keeps its whole, larger output buffer allocated.
                    self._parts.append(CompressedWal(bytes(memoryview(settled.compressed))))
                else:
                    self._parts.append(part)

    def _gather_small(self) -> None:
        """Join the small pieces of WAL that were collected last into one part of the current segment."""
        if self._small:
            self._parts.append(bytes(self._small))
            self._small.clear()

    def _close(self, epoch: int, slot: int) -> None:
        """Append the full segment to `whole`, and begin the next one. ``epoch`` and ``slot`` hold the next byte."""
        # The pieces are compressed and joined later, in a thread, so that commits do not wait for it.
        self._gather_small()
        self.whole.append(WholeSegment(self._timeline, self._start, self.end, tuple(self._parts), epoch, slot))
        self._start = self.end
        self._parts = []
        self._size = 0


def effective_wal(recent: Sequence[LogObject]) -> list[SettledWal]:
    """Return the WAL of these entries that is part of the final history, without the bytes after a later fork.

    For example, if an entry of timeline 1 holds [100, 200) and the next entry begins timeline 2 at 180, only [100, 180)
    of the first entry is returned.
    """
    line: list[SettledWal] = []
    for entry in recent:
        header = entry.header
        while line and line[-1].timeline != header.timeline and line[-1].start >= header.start:
            line.pop()
        if line and line[-1].timeline != header.timeline:
            last = line[-1]
            line[-1] = replace(last, data=last.data[: header.start - last.start], compressed=None)
        line.append(SettledWal(header.timeline, header.start, wal_of(entry), header.epoch, header.slot))
    return line
