"""Checks that the log has the last commit of a stopped server, and so its earlier ones.

The bytes of the record are compared. Positions and timelines prove nothing: two copies may both have timeline 2.
"""

from __future__ import annotations

import asyncio
from bisect import bisect_left
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass
from datetime import datetime
from pathlib import Path

from threefold.kernel.errors import Damaged, NotFound, Refused
from threefold.kernel.lsn import Lsn
from threefold.kernel.parsing.time_text import iso
from threefold.postgres.wal.layout import PAGE_BYTES, first_boundary, parse_segment_name, records
from threefold.postgres.wal.timed_records import TimedKind, timed_backwards
from threefold.recover.plan.log import OpenLog
from threefold.recover.plan.replay_plan import usable_snapshots
from threefold.recover.point.point_search import PointSearch


@dataclass(frozen=True, slots=True)
class _Mark:
    """A WAL record of the stopped server after which it has no commit; if the log has it, no commit is lost.

    ``wal`` is the record's bytes from the LSN ``start`` on. ``at`` is its time, if it is a commit or a PREPARE itself.
    """

    start: Lsn
    wal: bytes
    at: datetime | None = None


async def check_last_commit(into: Path, search: PointSearch, log: OpenLog, *, accept_loss: bool) -> None:
    """Check that the stores have the last commit of the stopped server in ``into``, before its database is replaced.

    Raises Refused if that cannot be shown; with ``accept_loss``, there is only a note. Raises Unavailable if the stores
    do not answer.
    """
    mark = await asyncio.to_thread(_last_mark, into / "pg_wal", log.extent.segment_size)
    if mark and await _is_stored(mark, search, log):
        return
    if mark and mark.at:
        problem = f"cannot find the last commit of {into}, from {iso(mark.at)}, in the log that can be recovered"
    else:
        problem = f"the WAL of {into} does not show that the stores have all of its commits"
    if not accept_loss:
        raise Refused(
            problem,
            hint="recover into a new folder, or add --accept-loss to destroy such commits; nothing was changed",
        )
    search.progress.note(f"{problem}; --accept-loss was given")


async def _is_stored(mark: _Mark, search: PointSearch, planned: OpenLog) -> bool:
    """Decide whether a part of the log that can be recovered has exactly the bytes of this WAL record.

    ``planned`` is the part that is open already.
    """
    end = mark.start + len(mark.wal)
    for part in sorted({each.part for each in search.snapshots}, reverse=True):
        with suppress(Damaged, NotFound):
            log = await search.open_part(planned, part)
            extent = log.extent
            # The log may lack the padding of its last record.
            if extent.start <= mark.start and end < extent.end + 8 and usable_snapshots(search.snapshots, extent):
                stored = [data async for _, _, data in log.read(mark.start, Lsn(min(end, extent.end)))]
                if mark.wal.startswith(b"".join(stored)):
                    return True
    return False


def _last_mark(pg_wal: Path, size: int) -> _Mark | None:
    """Find the WAL record that shows whether the log has all commits of the server with this ``pg_wal``.

    This is its last commit or PREPARE. If the segment with that record was recycled, it is the oldest record that is
    left. Returns None if there is no record.
    """
    oldest = None
    following = b""
    for start, data in _segments_backwards(pg_wal, size):
        wal = data + following if len(data) == size else data
        for each in timed_backwards(wal, start=start, segment_size=size):
            if each.kind in {TimedKind.COMMIT, TimedKind.PREPARE}:
                return _Mark(each.start, wal[each.start - start : each.end - start], each.at)
        first = first_boundary(wal, start=start)
        if first and (record := next(records(wal, start=start, at=first, segment_size=size), None)):
            oldest = _Mark(record.start, wal[record.start - start : record.end - start])
        following = wal[: first - start] if first else wal  # the rest of a record from the segment before
    return oldest


def _segments_backwards(pg_wal: Path, size: int) -> Iterator[tuple[Lsn, bytes]]:
    """Yield the start and the written pages of each segment file, from the newest one back to the first gap."""
    expected = None
    for path in sorted(pg_wal.glob("[0-9A-F]" * 24), reverse=True):
        number = parse_segment_name(path.name, size)[1]
        if expected in {None, number} and (data := _written_pages(path, number * size, size)):
            yield Lsn(number * size), data
            expected = number - 1


def _written_pages(path: Path, start: int, size: int) -> bytes:
    """Read those pages of a segment file that PostgreSQL has written for the segment at ``start``.

    The other pages are zeros, or have the addresses from before the file was recycled.
    """
    with path.open("rb") as file:

        def is_unused(offset: int) -> bool:
            """Decide whether the page at ``offset`` is still unwritten, which a wrong address in its header shows."""
            file.seek(offset + 8)  # xlp_pageaddr, access/xlog_internal.h
            return int.from_bytes(file.read(8), "little") != start + offset

        pages = bisect_left(range(0, size, PAGE_BYTES), True, key=is_unused)
        file.seek(0)
        return file.read(pages * PAGE_BYTES)
