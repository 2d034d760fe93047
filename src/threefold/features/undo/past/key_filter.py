"""Decides from a WAL record whether it may give a row a certain key (access/heapam_xlog.h, storage/bufpage.h). Pure."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from typing import Final
from uuid import UUID

from threefold.features.undo.tables import INTEGERS, TEXTS, UserColumn
from threefold.postgres.wal.heap import INSERT, HeapDecoder
from threefold.postgres.wal.heap_events import RowEvent
from threefold.postgres.wal.layout import PAGE_BYTES
from threefold.postgres.wal.splitter import uint32

_KEYS_UPDATED: Final = 0x10  # in the infobits of an update: a column of a unique index may have changed
_PAGE_HEADER: Final = 24
_TUPLE_HEADER: Final = 23  # its last byte is the offset of the values
_LOGGED_TUPLE_HEADER: Final = 5  # the end of the tuple's header


class KeyFilter:
    """Picks the WAL records that may give a row one ``key``, so that a history examines few commits.

    ``same_order`` says that the rows are stored in the order of these columns. A partition may have another order.
    """

    def __init__(self, key: Mapping[UserColumn, str], *, same_order: bool) -> None:
        """Convert the text of each column in ``key`` to the bytes to look for in WAL records."""
        self._parts = [_stored(column, value) for column, value in key.items()]
        self._prefix = _leading_bytes(key) if same_order else b""
        self._decoder = HeapDecoder()

    def accepts(self, event: RowEvent) -> bool:
        """Tell whether a row event may create a row with the key, by searching its WAL record for the key's bytes.

        It may also accept a record for another key, and accepts any new row whose record is not available.
        """
        if not event.new or event.data is None:
            return bool(event.new)
        if not self._has_parts(event.data):
            return False
        main = self._decoder.parse_blocks(event.data, 0, len(event.data))
        if event.old and not event.data[main + 6] & _KEYS_UPDATED:
            return False
        values = self._new_values(event.data, main, event.new & 0xFFFF)
        return values is None or (values.startswith(self._prefix) and self._has_parts(values))

    def _has_parts(self, data: bytes) -> bool:
        """Tell whether ``data`` contains the stored bytes of each of the key's values."""
        return all(part in data for part in self._parts)

    def _new_values(self, record: bytes, main: int, item: int) -> bytes | None:
        """Extract the stored values of the new row, without its header, from a WAL record.

        ``main`` is the offset of the record's main data, and ``item`` the row's number in its page. Returns None for an
        update or a multi-insert without a page image.
        """
        payload, image_bytes = self._decoder.payload, self._decoder.image_bytes
        if image_bytes:
            pointer = uint32(record, payload + _PAGE_HEADER + 4 * (item - 1))
            start = payload + (pointer & 0x7FFF) - (PAGE_BYTES - image_bytes)  # the image lacks the free space
            end = start + (pointer >> 17)
        elif record[16] & 0x70 == INSERT:
            start, end = payload + _LOGGED_TUPLE_HEADER - _TUPLE_HEADER, main
        else:
            return None
        return record[start + record[start + _TUPLE_HEADER - 1] : end]


def _stored(column: UserColumn, value: str) -> bytes:
    """Return bytes that every stored row with this value contains, or b"" if the stored form is unknown."""
    with suppress(ValueError, OverflowError):
        if column.type in INTEGERS:
            return int(value).to_bytes(int(column.type[-1]), "little", signed=True)
        if column.type == "pg_catalog.uuid":
            return UUID(value).bytes
        if column.type in TEXTS:
            return value.encode("ascii")
    return b""


def _leading_bytes(key: Mapping[UserColumn, str]) -> bytes:
    """Return the bytes with which the row's values begin, as far as the first columns are integers of the key."""
    prefix = b""
    for number, column in enumerate(sorted(key, key=lambda each: each.number), start=1):
        part = _stored(column, key[column])
        if column.number != number or column.type not in INTEGERS or not part:
            break
        prefix += bytes(-len(prefix) % len(part)) + part
    return prefix
