"""What the WAL says about rows and transactions, as heap.py reports it. Pure.

A file is a relation's file number (pg_relation_filenode) within a database. A tid is a row's address in a file:
``block << 16 | offset``. Transaction ids have 32 bits here, and may be those of subtransactions.
"""

from __future__ import annotations

from datetime import datetime
from typing import NamedTuple


class RowEvent(NamedTuple):
    """An insert (``old`` is 0), a delete (``new`` is 0) or an update of one row. Both fields are tids.

    ``moved`` marks a delete that moves the row to another partition. ``data`` is the whole WAL record, which contains
    the values of an inserted row. It is None if they are in a compressed page image, or if the reader collects only
    some transactions.
    """

    xid: int
    database: int
    file: int
    old: int
    new: int
    moved: bool
    data: bytes | None


class LockEvent(NamedTuple):
    """An ACCESS EXCLUSIVE lock on the relation with the OID ``relation``. ``start`` is the LSN of the record."""

    xid: int
    database: int
    relation: int
    start: int


class FileCreated(NamedTuple):
    """The creation of the main fork of a new relation file."""

    xid: int
    database: int
    file: int


class TransactionEnd(NamedTuple):
    """A commit or an abort, also of a prepared transaction. Its record is at [start, end).

    ``subtransactions`` are those that end with it. ``dropped`` has (database, file) for each file that it deletes.
    """

    xid: int
    committed: bool
    subtransactions: tuple[int, ...]
    dropped: tuple[tuple[int, int], ...]
    at: datetime
    start: int
    end: int


HeapEvent = RowEvent | LockEvent | FileCreated | TransactionEnd
