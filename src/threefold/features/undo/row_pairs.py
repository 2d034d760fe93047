"""Reduces a transaction's row events to each row's address before and after it. Pure.

An address is ``file << 48 | tid``, and 0 where the row does not exist. PostgreSQL cannot reuse the address of a row
version while the transaction that replaced it is open, so each address belongs to one row.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping
from typing import Final, TypeVar

from threefold.postgres.wal.heap_events import RowEvent

T = TypeVar("T")
_TID_BITS: Final = 48


def address(file: int, tid: int) -> int:
    """Combine a relation file's number and a tid into the one integer that identifies a row version."""
    return file << _TID_BITS | tid


def split_address(value: int) -> tuple[int, int]:
    """Split a row's address into the number of its relation file and its tid."""
    return divmod(value, 1 << _TID_BITS)


def tids_in(file: int, addresses: Iterable[int]) -> list[int]:
    """Return the tids of those row ``addresses`` that lie in the relation file with the number ``file``."""
    return [tid for own, tid in map(split_address, addresses) if own == file]


def tid_text(tid: int) -> str:
    """Write a tid, kept as ``block << 16 | offset``, in PostgreSQL's form "(block,offset)"."""
    return f"({tid >> 16},{tid & 0xFFFF})"


def parse_tid(text: bytes) -> int:
    """Read a tid in PostgreSQL's form "(block,offset)" as the integer ``block << 16 | offset``."""
    block, _, offset = text[1:-1].partition(b",")
    return int(block) << 16 | int(offset)


class RowPairs:
    """The address before and after a transaction of each row that it changed in one table.

    A row that was updated from A to B and then from B to C has the one pair (A, C). A row that was inserted and deleted
    again has none.
    """

    def __init__(self) -> None:
        self._deleted: list[int] = []
        self._origins: dict[int, int] = {}  # the newest address of a row → its address before the transaction
        self._moving: int | None = None

    def add(self, event: RowEvent) -> None:
        """Follow a row through the transaction's next insert, update or delete. Events must come in the log's order."""
        if event.old:
            old = address(event.file, event.old)
            origin = self._origins.pop(old, old)
        else:  # the insert that follows the delete of a moved row continues that row
            origin, self._moving = self._moving or 0, None
        if event.new:
            self._origins[address(event.file, event.new)] = origin
        elif event.moved:
            self._end_move()
            self._moving = origin
        elif origin:
            self._deleted.append(origin)

    def _end_move(self) -> None:
        """Count a row as deleted that has left its partition but has not arrived in another.

        That happens when a trigger cancels the insert.
        """
        if self._moving:
            self._deleted.append(self._moving)
        self._moving = None

    def __iter__(self) -> Iterator[tuple[int, int]]:
        """Yield the old and the new address of each changed row, with 0 where the row does not exist."""
        self._end_move()
        yield from ((old, 0) for old in self._deleted)
        yield from ((old, new) for new, old in self._origins.items())

    def __len__(self) -> int:
        """Return the number of rows that the transaction has deleted, inserted or updated so far."""
        return len(self._deleted) + len(self._origins) + bool(self._moving)

    def wrote(self, new: int) -> bool:
        """Tell whether the transaction has written the row version that it left at the address ``new``."""
        return new in self._origins


def pair_rows(events: Iterable[RowEvent], tables: Mapping[int, T]) -> dict[T, RowPairs]:
    """Reduce a transaction's row events to the old and new addresses of its rows, for each table.

    ``tables`` maps the number of each relation file to its table. Events of other files are ignored.
    """
    pairs: dict[T, RowPairs] = defaultdict(RowPairs)
    for event in events:
        if event.file in tables:
            pairs[tables[event.file]].add(event)
    return dict(pairs)
