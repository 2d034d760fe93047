"""Reads the rate of change and the restore points from the end of the log.

Only the log has their times. So a read takes at most `_MAX_READ_BYTES`, backwards from the end, and keeps what it found
in each complete piece for the next read. Before that, the positions of the snapshots give the average rate.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from datetime import datetime
from itertools import pairwise
from typing import Final

from threefold.kernel.lsn import Lsn
from threefold.postgres.wal.layout import PAGE_BYTES
from threefold.postgres.wal.record_search import find_records
from threefold.postgres.wal.timed_records import TimedKind, TimedRecord, timed, timed_records
from threefold.recover.plan.recovery_log import OpenLog
from threefold.recover.plan.replay_plan import segment_begin
from threefold.recover.wal.wal_scan import RESTORE_POINT
from threefold.storage.vault.manifest import Summary

_MAX_READ_BYTES: Final = 128 * 2**20
_PIECE_BYTES: Final = 16 * 2**20
_SAMPLES: Final = 256  # of a piece


@dataclass(frozen=True, slots=True)
class Written:
    """Bytes of WAL that were written in a period."""

    since: datetime
    until: datetime
    size: int


@dataclass(frozen=True, slots=True)
class LogActivity:
    """How much WAL the database wrote over time, and its restore points.

    ``measured`` comes from the log, and ``averages`` from the intervals between the snapshots before that. Both are
    oldest first. The restore points are those from ``searched_since`` on, or of the whole part of the log if that is
    None.
    """

    measured: Sequence[Written] = ()
    averages: Sequence[Written] = ()
    restore_points: Sequence[TimedRecord] = ()
    searched_since: datetime | None = None


@dataclass(frozen=True, slots=True)
class _Piece:
    """What was found in one piece of the WAL.

    Each of ``samples`` is the time of a record, if one has a time, and the size of the WAL around it.
    """

    samples: list[tuple[datetime | None, int]]
    restore_points: list[TimedRecord]


@dataclass
class ActivityReader:
    """Reads the activity of one system."""

    _known: dict[tuple[int, int, int, int], _Piece] = field(default_factory=dict)

    async def read(self, log: OpenLog, snapshots: Sequence[Summary], since: datetime) -> LogActivity:
        """Read the recent WAL, back to ``since`` or a size limit, for its write activity and restore points.

        ``snapshots`` are the usable ones of ``log``, oldest first. Raises Damaged, NotFound or Unavailable.
        """
        extent, first = log.extent, segment_begin(snapshots[0])
        size = min(_PIECE_BYTES, extent.segment_size)
        starts = range(first, extent.end, size)[-(_MAX_READ_BYTES // size) :]
        keys = [(extent.part, extent.timeline, start, min(start + size, extent.end)) for start in starts]
        self._known = known = {key: self._known[key] for key in keys if key in self._known}
        pieces: list[_Piece] = []
        for key in reversed(keys):
            if key not in known:
                data = b"".join([part async for _, _, part in log.read(Lsn(key[2]), Lsn(key[3]))])
                known[key] = await asyncio.to_thread(_examine, data, key[2], extent.segment_size)
            pieces.insert(0, known[key])
            if any(at and at < since for at, _ in known[key].samples):
                break
        measured = list(_written([sample for each in pieces for sample in each.samples]))
        began = measured[0].since if measured else snapshots[-1].stopped
        points = [point for each in pieces for point in each.restore_points if point.end >= snapshots[0].stop]
        whole = not keys or keys[-len(pieces)][2] == first
        if whole:
            return LogActivity(measured, (), points)
        return LogActivity(measured, list(_averages(snapshots, began)), points, began)


def _examine(data: bytes, start: int, segment_size: int) -> _Piece:
    """Parsing all records would take seconds, so only the first one with a time is read in each step."""
    used = data.rstrip(b"\0")  # after a switch record, the rest of a segment is zeros
    step = max(len(used) // _SAMPLES // PAGE_BYTES, 1) * PAGE_BYTES
    samples = []
    for offset in range(0, len(used), step):
        part = data[offset : offset + step]
        found = timed_records(part, start=Lsn(start + offset), segment_size=segment_size)
        at = next((each.at for each in found if each.kind is not TimedKind.CHECKPOINT), None)  # has its start time
        samples.append((at, min(step, len(used) - offset)))
    records = find_records(data, [RESTORE_POINT], start=start, segment_size=segment_size)
    return _Piece(samples, [point for each in records if (point := timed(each))])


def _written(samples: Sequence[tuple[datetime | None, int]]) -> Iterator[Written]:
    """WAL without a time counts at the next record that has one, which is usually its commit."""
    size = 0
    for at, count in samples:
        size += count
        if at:
            yield Written(at, at, size)
            size = 0


def _averages(snapshots: Sequence[Summary], until: datetime) -> Iterator[Written]:
    for one, other in pairwise(snapshots):
        if one.stopped < (end := min(other.stopped, until)):
            share = (end - one.stopped) / (other.stopped - one.stopped)
            yield Written(one.stopped, end, round((other.stop - one.stop) * share))
