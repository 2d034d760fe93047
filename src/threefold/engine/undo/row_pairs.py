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
    return file << _TID_BITS | tid


def split_address(value: int) -> tuple[int, int]:
    """(file, tid)."""
    return divmod(value, 1 << _TID_BITS)


def tids_in(file: int, addresses: Iterable[int]) -> list[int]:
    return [tid for own, tid in map(split_address, addresses) if own == file]


def tid_text(tid: int) -> str:
    return f"({tid >> 16},{tid & 0xFFFF})"


def parse_tid(text: bytes) -> int:
    block, _, offset = text[1:-1].partition(b",")
    return int(block) << 16 | int(offset)


class RowPairs:
    """The (old, new) addresses of one table's rows."""

    def __init__(self) -> None:
        self._deleted: list[int] = []
        self._origins: dict[int, int] = {}  # the newest address of a row → its address before the transaction
        self._moving: int | None = None

    def add(self, event: RowEvent) -> None:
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
        """A move without an insert is a delete: a trigger has cancelled the insert."""
        if self._moving:
            self._deleted.append(self._moving)
        self._moving = None

    def __iter__(self) -> Iterator[tuple[int, int]]:
        self._end_move()
        yield from ((old, 0) for old in self._deleted)
        yield from ((old, new) for new, old in self._origins.items())

    def __len__(self) -> int:
        return len(self._deleted) + len(self._origins) + bool(self._moving)

    def wrote(self, new: int) -> bool:
        return new in self._origins


def pair_rows(events: Iterable[RowEvent], tables: Mapping[int, T]) -> dict[T, RowPairs]:
    """The pairs by table. ``tables``: file → table; events of other files are ignored."""
    pairs: dict[T, RowPairs] = defaultdict(RowPairs)
    for event in events:
        if event.file in tables:
            pairs[tables[event.file]].add(event)
    return dict(pairs)
