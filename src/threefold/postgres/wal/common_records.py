"""Finds where the WAL of two servers parts. Pure."""

from __future__ import annotations

from bisect import bisect_left

from threefold.kernel.lsn import Lsn
from threefold.postgres.wal.heap import PositionFinder


def end_of_common_records(one: bytes, other: bytes, start: Lsn, segment_size: int) -> Lsn | None:
    """Return the end of the last record that two copies of the WAL have in common, or None if they have none.

    Both begin at ``start``, which is the start of a page. One common record proves a common history up to it, because
    it has the position of the previous one, and a checksum.
    """
    common = bisect_left(range(len(one)), True, key=lambda last: one[: last + 1] != other[: last + 1])
    finder = PositionFinder()
    finder.seek(start, segment_size)
    finder.feed(one[:common])
    return Lsn(finder.end) if finder.end else None
