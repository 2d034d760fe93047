"""Compares the old and the new version of each changed row, to count the encrypted ones. Pure, and written for mypyc.

A record has only the new version. But PostgreSQL logs a whole page at its first change after a checkpoint, so the old
version is in an earlier record. The layouts of a block's data (access/heapam_xlog.h), after its image if it has one:

    insert          4 bytes, header length u8, the row from its byte 23 on
    update          by flag the lengths u16 of the old data's start and end that stay, then as an insert
    multi-insert    for each row, at an even offset: length u16, then as an insert
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from threefold.postgres.wal.ciphertext import was_encrypted
from threefold.postgres.wal.heap import DELETE, INIT_PAGE, INSERT, RM_HEAP, RM_HEAP2, UPDATE
from threefold.postgres.wal.heap_counts import IGNORED, PG_CLASS, ChangeCounter
from threefold.postgres.wal.page_images import row_of_page, whole_page
from threefold.postgres.wal.splitter import uint16, uint32

if TYPE_CHECKING:
    from mypy_extensions import i64

_RM_RELMAP: Final = 7
_IN_PLACE: Final = 0x70
_KEEPS_START: Final = 0x20
_KEEPS_END: Final = 0x40
PG_NAMESPACE: Final = 2615
_MAX_KEPT_BYTES: Final = 48 * 2**20  # in each of two generations
_OBJECT_BYTES: Final = 200  # Python's memory for a row, besides its data
_ALL_ROWS_UP_TO: Final = 20_000  # beyond so many rows of a file, a transaction is judged by one page in `_SAMPLE`
_SAMPLE: Final = 16
_MAX_DELETED: Final = 1000
_FIRST_ROWS: Final = 16


class LoggedPage:
    """What the log has shown of one page: its last image, and the rows that were written after that."""

    def __init__(self, image: bytes = b"", compression: int = 0, hole_at: int = 0) -> None:
        self.rows: dict[int, tuple[int, bytes]] = {}
        self._image, self._compression, self._hole_at = image, compression, hole_at

    def row(self, offset: int) -> tuple[int, bytes]:
        """Return the transaction that wrote a row, and the row's data. The data of an unknown row is empty."""
        if offset in self.rows or not self._image:
            return self.rows.get(offset, (0, b""))
        self._image = whole_page(self._compression, self._image, self._hole_at)
        self._compression = 0
        return row_of_page(self._image, offset)


class _Pending:
    """The rows of a transaction that a later record completes. Of a large value, that is the first chunk."""

    def __init__(self) -> None:
        self.old_chunk = b""
        self.new_chunk = b""
        self.deleted: dict[int, list[tuple[int, bytes]]] = {}  # by file; an insert may replace them


class ValueReader(ChangeCounter):
    """A `ChangeCounter` that also sets ``encrypted`` in the counts. Start it at a checkpoint.

    ``in_place`` has each record that updates a row of pg_database in place, as DROP DATABASE does first, with its LSN
    and the time at which the next transaction ends. A replay that stops before this time leaves the drop out.
    ``schemas`` has the database and the new row for each CREATE SCHEMA.
    """

    def __init__(self) -> None:
        super().__init__(0)
        self.in_place: list[tuple[bytes, int, int]] = []
        self.schemas: list[tuple[int, bytes]] = []
        self._in_place: list[tuple[bytes, int]] = []
        self._last_end: i64 = 0
        self._pages: dict[tuple[int, int], LoggedPage] = {}
        self._older_pages: dict[tuple[int, int], LoggedPage] = {}
        self._kept_bytes: i64 = 0
        self._pending: dict[int, _Pending] = {}
        self._images: list[tuple[int, int, int, int, int]] = []  # block, offset, length, compression, hole
        self._blocks_bytes: i64 = 0

    def finish(self) -> None:
        """Complete ``in_place``, although no further transaction ends. Call it at the end of the log."""
        self.on_end(0, False, self._last_end + 1)

    def record(self, data: bytes, at: i64, length: i64) -> None:
        """Decode a record, and also note the start of a DROP DATABASE, the images of VACUUM, and pg_class's file."""
        manager: i64 = data[at + 17]
        is_in_place = manager == RM_HEAP and data[at + 16] & 0xF0 == _IN_PLACE
        if manager == RM_HEAP2 or is_in_place:
            self.parse_blocks(data, at, length)
        if is_in_place and self.database == 0:
            self._in_place.append((data[at : at + length], self.start))
        elif manager == _RM_RELMAP:  # database u32, 16 bytes, then pairs of OID and file (utils/relmapper.h)
            main = self.parse_blocks(data, at, length, 20)
            for pair in range(main + 20, at + length - 7, 8):
                if uint32(data, pair) == PG_CLASS:
                    self.file_of(uint32(data, main), uint32(data, pair + 4)).is_pg_class = True
        super().record(data, at, length)

    def on_end(self, xid: i64, committed: bool, microseconds: i64) -> None:
        """End a transaction, and give its time to the preceding updates in place."""
        super().on_end(xid, committed, microseconds)
        self._last_end = max(self._last_end, microseconds)
        for each in (xid, *self.subtransactions):
            self._pending.pop(each, None)
        while self._in_place:
            raw, start = self._in_place.pop(0)
            self.in_place.append((raw, start, microseconds))

    def parse_blocks(self, data: bytes, at: i64, length: i64, min_main: i64 = 0) -> i64:
        """Parse the block references of a record, and keep its page images."""
        self._blocks_bytes = 0
        main = super().parse_blocks(data, at, length, min_main)
        while self._images:
            block, offset, size, compression, hole_at = self._images.pop()
            first = self.payload + offset
            self._pages[self._key(block)] = LoggedPage(data[first : first + size], compression, hole_at)
            self._keep(size)
        return main

    def _parse_block(self, number: i64, data: bytes, index: i64) -> i64:
        """Parse a block reference, and note where its image is if it belongs to the main fork."""
        after = super()._parse_block(number, data, index)
        if data[index + 1] & 0x10:
            size = uint16(data, index + 4)
            if data[index + 1] & 0x0F == 0:
                block = uint32(data, after - 4)
                self._images.append((block, self._blocks_bytes, size, data[index + 8] & 0x1C, uint16(data, index + 6)))
            self._blocks_bytes += size
        self._blocks_bytes += uint16(data, index + 2)
        return after

    def on_rows(self, xid: i64, operation: i64, data: bytes, at: i64, length: i64) -> None:
        """Count the rows of a record, keep the new ones, and compare them with those that they replace."""
        super().on_rows(xid, operation, data, at, length)
        main = self.main
        weight = self._weight(xid)
        if operation == DELETE:
            if weight:
                self._on_delete(xid, self._page(self.block).row(uint16(data, main + 4)))
        elif operation == UPDATE:
            old = self._page(self.old_block).row(uint16(data, main + 4)) if weight else (0, b"")
            new = self._new_row(xid, data, uint16(data, main + 12), old[1], data[main + 7])
            self._compare(xid, old, new, weight)
        elif operation == INSERT:
            self._on_insert(xid, self._new_row(xid, data, uint16(data, main), b"", 0), weight)
        elif not self.image_bytes:
            index = self.payload
            for number in range(uint16(data, main + 2)):
                index += (index - self.payload) & 1
                end = index + 7 + uint16(data, index)
                offset = number + 1 if data[at + 16] & INIT_PAGE else uint16(data, main + 4 + 2 * number)
                self._add(xid, offset, data[index + data[index + 6] - 16 : end])
                index = end

    def _weight(self, xid: i64) -> i64:
        """Return for how many rows the current record stands: 0 if it is outside the sample of a large transaction."""
        counts = self._transaction(xid).files.get(self.file_of(self.database, self.file))
        if counts is None or counts.inserted + counts.updated + counts.deleted <= _ALL_ROWS_UP_TO:
            return 1
        return 0 if self.old_block % _SAMPLE else _SAMPLE

    def _new_row(self, xid: i64, data: bytes, offset: i64, old: bytes, flags: i64) -> bytes:
        """Keep and return the data of the row that the current record writes. It is empty if it is unknown."""
        if self.image_bytes:
            return self._page(self.block).row(offset)[1]
        index, start, end = self.payload, b"", b""
        if flags & _KEEPS_START:
            start = old[: uint16(data, index)]
            index += 2
        if flags & _KEEPS_END:
            end = old[len(old) - uint16(data, index) :]
            index += 2
        is_known = bool(old) or index == self.payload
        row = start + data[index + data[index + 4] - 18 : self.payload + self.data_bytes] + end if is_known else b""
        self._add(xid, offset, row)
        return row

    def _on_insert(self, xid: i64, row: bytes, weight: i64) -> None:
        """Keep a new row for a later comparison, or compare it with one that its transaction has deleted."""
        transaction = self._transaction(xid)
        counts = transaction.files.get(self.file_of(self.database, self.file))
        if transaction.schema is not None and counts is not None and counts.inserted <= _FIRST_ROWS:
            counts.first_rows += (row,)
        if self.file == PG_NAMESPACE:
            self.schemas.append((self.database, row))
        elif _is_chunk(row):
            if uint32(row, 4) == 0:
                self._pending.setdefault(xid, _Pending()).new_chunk = row
        elif xid in self._pending:
            deleted = self._pending[xid].deleted.get(self.file)
            self._compare(xid, deleted.pop(0) if deleted else (0, b""), row, weight)

    def _on_delete(self, xid: i64, old: tuple[int, bytes]) -> None:
        """Keep a deleted row or the start of a deleted large value, for the record that replaces it."""
        pending = self._pending.setdefault(xid, _Pending())
        if _is_chunk(old[1]):
            if uint32(old[1], 4) == 0:
                pending.old_chunk = old[1]
        elif len(deleted := pending.deleted.setdefault(self.file, [])) < _MAX_DELETED:
            deleted.append(old)

    def _compare(self, xid: i64, old: tuple[int, bytes], new: bytes, weight: i64) -> None:
        """Count a row of the current record's file if it was encrypted. Its large values have been logged before it."""
        writer, before = old
        is_known = bool(before and new)
        if (pending := self._pending.get(xid)) is not None:
            before += pending.old_chunk
            new += pending.new_chunk
            pending.old_chunk = pending.new_chunk = b""
        file = self.file_of(self.database, self.file)
        if is_known and weight and file.role != IGNORED and was_encrypted(before, new):
            counts = self._transaction(xid).counts_of(file)
            counts.encrypted += weight
            counts.writer = writer

    def _add(self, xid: i64, offset: i64, row: bytes) -> None:
        """Keep a row of the current record's block. Outside the sample, forget the page."""
        if self.block % _SAMPLE and self._weight(xid) != 1:
            self._pages.pop(self._key(self.block), None)
            self._older_pages.pop(self._key(self.block), None)
        else:
            self._page(self.block).rows[offset] = (xid, row)
            self._keep(len(row))

    def _key(self, block: i64) -> tuple[int, int]:
        return int(self.database) << 32 | int(self.file), block

    def _page(self, block: i64) -> LoggedPage:
        """Return a page of the current record's file, and move it to the newer generation."""
        key = self._key(block)
        page = self._pages.get(key)
        if page is None:
            page = self._older_pages.pop(key) if key in self._older_pages else LoggedPage()
            self._pages[key] = page
        return page

    def _keep(self, size: i64) -> None:
        """Count kept bytes. If they fill a generation, forget the pages that were not used since the previous one."""
        self._kept_bytes += size + _OBJECT_BYTES
        if self._kept_bytes > _MAX_KEPT_BYTES:
            self._older_pages, self._pages, self._kept_bytes = self._pages, {}, 0


def _is_chunk(row: bytes) -> bool:
    """Decide whether a row is that of a TOAST table: an OID, the number of the chunk, and a long value."""
    return len(row) > 12 and uint32(row, 8) == 4 * (len(row) - 8)
