"""Tells from the log whether a live row is the row that had its key at a past moment.

Values cannot tell: a renamed customer looks like a new one with a reused number. But the log links each version of a
row to the one before, so two addresses belong to one row if they lead back to the same origin.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator, Callable, Collection, Mapping
from contextlib import aclosing
from dataclasses import dataclass
from datetime import datetime
from typing import NamedTuple

from threefold.features.undo.row_pairs import address, split_address
from threefold.postgres.wal.heap_events import HeapEvent, RowEvent, TransactionEnd


class _Origin(NamedTuple):
    """The first address that the log has of a row, and the transaction that inserted it if the log has that."""

    address: int
    inserted_by: int | None = None


@dataclass(frozen=True, slots=True)
class LaterLog:
    """The log of one database after the moment ``at``, whose LSN is ``position``.

    ``events`` reads up to the present, and begins early enough for the transactions that were open then. ``returns``
    has, by the id of each applied undo and restore, the moment from which its rows came.
    """

    database: int
    position: int
    at: datetime
    events: Callable[[], AsyncGenerator[list[HeapEvent], None]]
    returns: Mapping[int, datetime]

    async def same_rows(self, pairs: Collection[tuple[int, int]]) -> set[tuple[int, int]]:
        """Return those ``pairs`` of a past and a live address that belong to one row."""
        lives = _Lives(self, pairs)
        async with aclosing(self.events()) as batches:
            async for batch in batches:
                for event in batch:
                    lives.add(event)
        return {pair for pair in pairs if lives.is_one_row(*pair)}


class _Lives:
    """Follows the rows in the files of ``pairs``. A rollback needs no care: its versions never become live."""

    def __init__(self, log: LaterLog, pairs: Collection[tuple[int, int]]) -> None:
        self._log = log
        self._files = {split_address(at)[0] for pair in pairs for at in pair}
        self._origins: dict[int, _Origin] = {}
        self._then: dict[int, _Origin] | None = None  # the origins at the moment; later rows can get the addresses
        self._moving: dict[int, _Origin] = {}  # by transaction: the row that is on its way to another partition
        self._deleted_by: dict[_Origin, int] = {}
        self._commits: dict[int, TransactionEnd | None] = {}  # of those that inserted or deleted

    def add(self, event: HeapEvent) -> None:
        """Take the next event of the log."""
        if isinstance(event, TransactionEnd):
            if self._then is None and event.end > self._log.position:
                self._then = dict(self._origins)
            if event.committed:
                self._commits |= {xid: event for xid in (event.xid, *event.subtransactions) if xid in self._commits}
        elif isinstance(event, RowEvent) and event.database == self._log.database and event.file in self._files:
            old, new = address(event.file, event.old), address(event.file, event.new)
            if not event.old:
                self._origins[new] = self._moving.pop(event.xid, _Origin(new, event.xid))
                self._commits[event.xid] = None
            elif event.new:
                self._origins[new] = self._origin(old)
            elif event.moved:
                self._moving[event.xid] = self._origin(old)
            else:
                self._deleted_by[self._origin(old)] = event.xid
                self._commits[event.xid] = None

    def is_one_row(self, past: int, live: int) -> bool:
        """Tell whether the row at ``live`` continues the one at ``past``, also through an undo or a VACUUM FULL."""
        then = (self._origins if self._then is None else self._then).get(past, _Origin(past))
        now = self._origin(live)
        deletion = self._commits.get(self._deleted_by.get(then, 0))
        if now == then:
            return True
        if now.inserted_by is None:  # a rewrite copies the rows to a new file without naming them
            return deletion is None and split_address(now.address)[0] != split_address(past)[0]
        insertion = self._commits[now.inserted_by]
        source = self._log.returns.get(insertion.xid) if insertion else None
        return source is not None and self._log.at <= source <= (deletion.at if deletion else self._log.at)

    def _origin(self, at: int) -> _Origin:
        """Return the origin of the row version that is at this address now."""
        return self._origins.get(at, _Origin(at))
