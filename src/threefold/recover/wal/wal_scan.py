"""Prepares the log for a replay while it is fetched, and keeps the few records that a recovery has to know.

These are the records that create or drop the folders of tablespaces and databases, the restore points, and the changes
of the limits that a replay needs. CREATE TABLESPACE is rewritten (postgres/wal/tablespace_records.py).
"""

from __future__ import annotations

import struct
from collections import deque
from collections.abc import Iterator, Sequence
from typing import Final

from threefold.kernel.lsn import Lsn
from threefold.postgres.server.control import LIMITS
from threefold.postgres.wal.database_records import (
    COPY_DATABASE,
    CREATE_DATABASE,
    DROP_DATABASE,
    UPDATE_IN_PLACE,
    invalid_mark,
)
from threefold.postgres.wal.layout import PAGE_BYTES
from threefold.postgres.wal.record_search import WholeRecord, find_records
from threefold.postgres.wal.tablespace_records import (
    CREATE_TABLESPACE,
    DROP_TABLESPACE,
    keep_inside,
    location,
    tablespace_oid,
)
from threefold.storage.vault.manifest import Tablespace

PARAMETER_CHANGE: Final = (0, 0x60)  # begins with `LIMITS`, each an i32 (access/xlog_internal.h)
RESTORE_POINT: Final = (0, 0x70)
_TYPES: Final = (
    CREATE_TABLESPACE,
    DROP_TABLESPACE,
    COPY_DATABASE,
    CREATE_DATABASE,
    DROP_DATABASE,
    UPDATE_IN_PLACE,
    PARAMETER_CHANGE,
    RESTORE_POINT,
)
_HELD_BYTES: Final = 3 * PAGE_BYTES  # more than the longest of these records, which has the image of a page
_BATCH_BYTES: Final = 1024 * 1024

Piece = tuple[int, Lsn, memoryview]  # timeline, start, WAL


class WalScan:
    """A filter for the log that rewrites CREATE TABLESPACE, and collects the records that a recovery has to know.

    It takes the log from the page at ``start`` on, and returns it with a short delay. ``found`` has the collected
    records, in WAL order.
    """

    def __init__(self, start: Lsn, segment_size: int) -> None:
        self.found: list[WholeRecord] = []
        self._size = segment_size
        self.end = start  # of the bytes that were added
        self._start = int(start)  # of the held bytes
        self._held: list[bytes] = []
        self._timelines: deque[tuple[int, int]] = deque()  # (timeline, end) of the held bytes

    def add(self, timeline: int, data: bytes) -> bool:
        """Buffer the next bytes of the log; return True if enough are buffered to call `take`."""
        self._held.append(data)
        self.end = Lsn(self.end + len(data))
        if self._timelines and self._timelines[-1][0] == timeline:
            self._timelines.pop()
        self._timelines.append((timeline, self.end))
        return self.end - self._start >= _BATCH_BYTES

    def take(self, *, last: bool) -> list[Piece]:
        """Scan and rewrite the buffered WAL, and return it as pieces that are ready for a replay.

        Unless this is the ``last`` call, a few pages stay in the buffer, because a record in them may be incomplete.
        """
        until = self.end if last else max(self.end - self.end % PAGE_BYTES - _HELD_BYTES, self._start)
        wal = b"".join(self._held)  # the only copy of these bytes: each copy holds the GIL for milliseconds
        kept = [each for each in self._search(wal) if each.record.start < until]
        self.found += kept
        ready = self._rewritten(wal, kept)
        self._held = [bytes(ready[until - self._start :])]
        return list(self._release(ready, until))

    def _search(self, wal: bytes) -> Iterator[WholeRecord]:
        """Yield the records of the held bytes ``wal`` that a recovery has to know."""
        for found in find_records(wal, _TYPES, start=self._start, segment_size=self._size):
            if found.type != UPDATE_IN_PLACE or invalid_mark(found.raw, found.record.start):
                yield found

    def _rewritten(self, wal: bytes, records: Sequence[WholeRecord]) -> memoryview:
        """Return the held bytes ``wal``, without a path in each CREATE TABLESPACE among ``records``."""
        creations = [each for each in records if each.type == CREATE_TABLESPACE]
        if not creations:
            return memoryview(wal)
        changed = bytearray(wal)
        for creation in creations:
            keep_inside(changed, creation, start=self._start, segment_size=self._size)
        return memoryview(changed)

    def _release(self, wal: memoryview, until: int) -> Iterator[Piece]:
        """Yield the part of the held bytes ``wal`` that is before ``until``, as one piece for each timeline."""
        while self._start < until:
            timeline, end = self._timelines[0]
            count = min(end, until) - self._start
            yield timeline, Lsn(self._start), wal[:count]
            wal = wal[count:]
            self._start += count
            if self._start == end:
                self._timelines.popleft()


def between(found: Sequence[WholeRecord], start: int, end: int) -> list[WholeRecord]:
    """Return those of the records that a replay from ``start`` to ``end`` applies.

    ``end`` is rounded up to 8 bytes, because the log may lack the padding of its last record.
    """
    return [each for each in found if start <= each.record.start and each.record.end <= end + -end % 8]


def created_tablespaces(found: Sequence[WholeRecord]) -> tuple[Tablespace, ...]:
    """Return the tablespaces that these records create outside the data folder, even if they are dropped again."""
    created = (each for each in found if each.type == CREATE_TABLESPACE and location(each))
    return tuple(Tablespace(tablespace_oid(each), location(each)) for each in created)


def dropped_tablespaces(found: Sequence[WholeRecord]) -> set[int]:
    """Return the OIDs of the tablespaces that these records drop."""
    return {tablespace_oid(each) for each in found if each.type == DROP_TABLESPACE}


def limits(first: Sequence[int], found: Sequence[WholeRecord], since: int) -> tuple[dict[str, str], dict[str, str]]:
    """Work out which values limits such as max_connections had on the primary while it wrote these records.

    ``first`` has the values of `LIMITS` before the records. Returns two dictionaries: the highest value of each limit,
    which the replay needs, and its lowest value from the position ``since`` on.

    If max_connections goes from 100 to 300 before ``since``, and to 200 after it, the results are 300 and 200.
    """
    changes = [each for each in found if each.type == PARAMETER_CHANGE]
    values = [first, *(struct.unpack_from("<5i", each.data) for each in changes)]
    later = values[sum(each.record.start < since for each in changes) :]
    highest = {name: str(max(each[at] for each in values)) for at, name in enumerate(LIMITS)}
    return highest, {name: str(min(each[at] for each in later)) for at, name in enumerate(LIMITS)}
