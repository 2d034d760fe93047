"""Decodes what WAL records say about rows and transactions, for PostgreSQL 15 to 19. Pure, and written for mypyc.

A record's header is followed by block references, the length of the main data, the blocks' images and data, and the
main data (access/xlogrecord.h). Layouts of the main data (access/heapam_xlog.h, access/xact.h, storage/standbydefs.h):

    insert          offset u16
    delete          xmax u32, offset u16, infobits u8, flags u8
    update          xmax u32, old offset u16, infobits u8, flags u8, xmax u32, new offset u16
    multi-insert    flags u8, unused u8, count u16, and the offsets unless the page is new
    commit, abort   time i64, flags u32, then by flag: database, subtransactions, files, statistics, invalidations, xid
    lock            count u32, then xid u32, database u32, relation u32
    running xacts   12 bytes, next xid u32, oldest running xid u32
    checkpoint      redo LSN u64, and the next xid u64 at an offset that depends on the version
"""

from __future__ import annotations

from datetime import UTC, datetime, timedelta
from typing import TYPE_CHECKING, Final, NamedTuple

from threefold.kernel.postgres_versions import formats_of_wal
from threefold.postgres.wal.heap_events import FileCreated, HeapEvent, LockEvent, RowEvent, TransactionEnd
from threefold.postgres.wal.splitter import RECORD_HEADER, WalSplitter, int64, invalid_wal, uint16, uint32

if TYPE_CHECKING:
    from mypy_extensions import i64

_RM_XLOG: Final = 0
_RM_XACT: Final = 1
_RM_SMGR: Final = 2
_RM_STANDBY: Final = 8
RM_HEAP2: Final = 9
RM_HEAP: Final = 10

INSERT: Final = 0x00
DELETE: Final = 0x10
UPDATE: Final = 0x20
MULTI_INSERT: Final = 0x50
_HOT_UPDATE: Final = 0x40
INIT_PAGE: Final = 0x80
DELETE_IS_SUPER: Final = 0x08  # removes the row of an INSERT ... ON CONFLICT that lost a race
DELETE_IS_MOVE: Final = 0x10

_COMMIT: Final = 0x00
_ABORT: Final = 0x20
_COMMIT_PREPARED: Final = 0x30
_ABORT_PREPARED: Final = 0x40
_HAS_FLAGS: Final = 0x80
_HAS_DATABASE: Final = 0x01
_HAS_SUBTRANSACTIONS: Final = 0x02
_HAS_FILES: Final = 0x04
_HAS_INVALIDATIONS: Final = 0x08
_HAS_PREPARED_XID: Final = 0x10
_HAS_STATISTICS: Final = 0x100
_STATISTICS_OF_RELATION: Final = 2

_CHECKPOINT_ONLINE: Final = 0x10  # the checkpoint of a shutdown has the type 0
_IMAGE_FOR_HINT: Final = 0xA0
_IMAGE: Final = 0xB0
_SMGR_CREATE: Final = 0x10
_STANDBY_LOCK: Final = 0x00
_RUNNING_XACTS: Final = 0x10

_ID_SHORT_DATA: Final = 255
_ID_LONG_DATA: Final = 254
_ID_ORIGIN: Final = 253
_ID_TOPLEVEL_XID: Final = 252
_BLOCK_HAS_IMAGE: Final = 0x10
_BLOCK_SAME_RELATION: Final = 0x80
_IMAGE_HAS_HOLE: Final = 0x01
_IMAGE_COMPRESSED: Final = 0x1C

_EPOCH: Final = datetime(2000, 1, 1, tzinfo=UTC)
_MAX_MICROSECONDS: Final = 2**55  # about 1100 years, which a datetime can have before and after the epoch
_MAX_ROWS_OF_PAGE: Final = 2048


class XidMark(NamedTuple):
    """A position in the WAL with what is known there about transaction ids.

    No transaction from ``next_xid`` on has a record before ``position``. All transactions before ``oldest_running``
    have ended by then; it is 0 if that is unknown.
    """

    position: int
    next_xid: int
    oldest_running: int


def precedes(one: i64, other: i64) -> bool:
    """Return whether the transaction id ``one`` is older than ``other``. The ids have 32 bits and wrap around."""
    return (one - other) & 0x80000000 != 0


def to_datetime(microseconds: int) -> datetime:
    """Convert a PostgreSQL timestamp, in microseconds since 2000-01-01 UTC, to a datetime."""
    return _EPOCH + timedelta(microseconds=microseconds)


def to_microseconds(moment: datetime) -> int:
    """Convert a datetime to a PostgreSQL timestamp, in microseconds since 2000-01-01 UTC."""
    return (moment - _EPOCH) // timedelta(microseconds=1)


class HeapDecoder(WalSplitter):
    """The base class of the readers of rows and transactions. It calls an ``on_`` method for each record of interest.

    The details of the current record are attributes of the decoder, which saves an object for each record.
    """

    def __init__(self) -> None:
        super().__init__()
        # Set by `parse_blocks`. Block 0 has the new row of an update.
        self.database: i64 = 0
        self.file: i64 = 0
        self.block: i64 = 0
        self.old_block: i64 = 0
        self.compression: i64 = 0  # of block 0's image
        self.image_bytes: i64 = 0
        self.data_bytes: i64 = 0
        self.payload: i64 = 0  # the index of block 0's image and data
        self.main: i64 = 0  # the index of the main data
        self._record_end: i64 = 0
        # Set for `on_end`.
        self.subtransactions: tuple[int, ...] = ()
        self.dropped_files: tuple[tuple[int, int], ...] = ()
        self.dropped_relations: tuple[int, ...] = ()

    def on_rows(self, xid: i64, operation: i64, data: bytes, at: i64, length: i64) -> None:
        """Handle the record ``data[at : at + length]``, which inserts, deletes or updates rows.

        Subclasses override this.

        ``operation`` is INSERT, DELETE, UPDATE or MULTI_INSERT. The record is not parsed until `parse_rows` is called.
        """

    def on_image(self, xid: i64, copied: bool, data: bytes, at: i64, length: i64) -> None:
        """Handle a record that changes no row, but may have the image of a table's page. Subclasses override this.

        ``copied`` is true if the page is written as a whole.
        """

    def on_end(self, xid: i64, committed: bool, microseconds: i64) -> None:
        """Handle the commit or abort of the transaction ``xid``. Subclasses override this.

        The attributes ``subtransactions``, ``dropped_files`` and ``dropped_relations`` describe the transaction.
        """

    def on_relation(self, event: LockEvent | FileCreated) -> None:
        """Handle a step of a schema change: an exclusive lock or a new relation file. Subclasses override this."""

    def on_mark(self, mark: XidMark) -> None:
        """Handle the transaction ids of a checkpoint or a list of running transactions. Subclasses override this."""

    def record(self, data: bytes, at: i64, length: i64) -> None:
        """Pass one complete WAL record to the ``on_`` method for its type, or ignore it if there is none."""
        manager: i64 = data[at + 17]
        operation: i64 = data[at + 16] & 0x70
        if manager > RM_HEAP:
            return
        if manager == RM_HEAP and (operation <= UPDATE or operation == _HOT_UPDATE):
            self.on_rows(uint32(data, at + 4), UPDATE if operation == _HOT_UPDATE else operation, data, at, length)
        elif manager == RM_HEAP2 and operation == MULTI_INSERT:
            self.on_rows(uint32(data, at + 4), operation, data, at, length)
        elif manager >= RM_HEAP2:
            if (
                length > RECORD_HEADER + 1
                and data[at + RECORD_HEADER] == 0
                and data[at + RECORD_HEADER + 1] & _BLOCK_HAS_IMAGE
            ):
                self.on_image(0, False, data, at, length)
        elif manager == _RM_XACT:
            if operation in (_COMMIT, _ABORT, _COMMIT_PREPARED, _ABORT_PREPARED):
                main = self.parse_blocks(data, at, length, 12 if data[at + 16] & _HAS_FLAGS else 8)
                self._parse_end(data, at, main, operation in (_COMMIT, _COMMIT_PREPARED))
        else:
            self._parse_other(manager, data, at, length)

    def parse_blocks(self, data: bytes, at: i64, length: i64, min_main: i64 = 0) -> i64:
        """Parse the block references of a record. Returns the index of its main data, of at least ``min_main`` bytes.

        Raises Damaged unless the lengths add up to that of the record.
        """
        index = at + RECORD_HEADER
        main: i64 = 0
        self.payload = self._record_end = at + length
        while index < self.payload:
            kind: i64 = data[index]
            if kind == _ID_SHORT_DATA:
                main = data[index + 1]
                index += 2
                break
            if kind == _ID_LONG_DATA:
                main = uint32(data, index + 1)
                index += 5
                break
            if kind == _ID_ORIGIN:
                index += 3
            elif kind == _ID_TOPLEVEL_XID:
                index += 5
            else:
                index = self._parse_block(kind, data, index)
        self.require(index + main == self.payload and main >= min_main)
        self.payload = index
        self.main = at + length - main
        return self.main

    def parse_rows(self, operation: i64, data: bytes, at: i64, length: i64) -> i64:
        """Parse the block references of a record that `on_rows` received, and return the index of its main data.

        Raises Damaged if the main data is too short for ``operation``.
        """
        if operation != MULTI_INSERT:
            return self.parse_blocks(data, at, length, 2 if operation == INSERT else 8 if operation == DELETE else 14)
        main = self.parse_blocks(data, at, length, 4)
        rows = uint16(data, main + 2)
        has_offsets = data[at + 16] & INIT_PAGE == 0
        self.require(main + 4 + 2 * rows <= at + length if has_offsets else rows <= _MAX_ROWS_OF_PAGE)
        return main

    def require(self, valid: bool) -> None:
        """Raise Damaged, with the position of the current record, unless ``valid`` is true."""
        if not valid:
            raise invalid_wal(self.start)

    def _parse_block(self, number: i64, data: bytes, index: i64) -> i64:
        """Parse the reference to block ``number`` at ``index`` into the attributes, and return the index after it."""
        flags: i64 = data[index + 1]
        data_bytes = uint16(data, index + 2)
        self.payload -= data_bytes
        index += 4
        compression: i64 = 0
        image_bytes: i64 = 0
        if flags & _BLOCK_HAS_IMAGE:
            image_bytes = uint16(data, index)
            self.payload -= image_bytes
            compression = data[index + 4] & _IMAGE_COMPRESSED
            index += 7 if compression and data[index + 4] & _IMAGE_HAS_HOLE else 5
        if not flags & _BLOCK_SAME_RELATION:
            self.database = uint32(data, index + 4)
            self.file = uint32(data, index + 8)
            index += 12
        if number == 0:
            self.block = self.old_block = uint32(data, index)
            self.compression = compression
            self.image_bytes = image_bytes
            self.data_bytes = data_bytes
        elif flags & 0x0F == 0:  # the main fork
            self.old_block = uint32(data, index)
        return index + 4

    def _parse_end(self, data: bytes, at: i64, main: i64, committed: bool) -> None:
        """Parse a commit or abort record, whose main data begins at ``main``, and call `on_end`.

        For a prepared transaction, the reported id is that of the transaction that was prepared.
        """
        flags: i64 = uint32(data, main + 8) if data[at + 16] & _HAS_FLAGS else 0
        index = main + (20 if flags & _HAS_DATABASE else 12)
        self.subtransactions = self.dropped_relations = ()
        self.dropped_files = ()
        if flags & _HAS_SUBTRANSACTIONS:
            items = self._array(data, index, 4)
            self.subtransactions = tuple([uint32(data, item) for item in items])
            index = items.stop
        if flags & _HAS_FILES:
            items = self._array(data, index, 12)
            self.dropped_files = tuple([(uint32(data, item + 4), uint32(data, item + 8)) for item in items])
            index = items.stop
        if flags & _HAS_STATISTICS:
            items = self._array(data, index, formats_of_wal(self.magic).statistics_item_bytes)
            relations = [uint32(data, item + 8) for item in items if data[item] == _STATISTICS_OF_RELATION]
            self.dropped_relations = tuple(relations)
            index = items.stop
        if flags & _HAS_INVALIDATIONS:
            index = self._array(data, index, 16).stop
        microseconds = int64(data, main)
        self.require(-_MAX_MICROSECONDS < microseconds < _MAX_MICROSECONDS)
        self.require(not flags & _HAS_PREPARED_XID or index + 4 <= self._record_end)
        self.on_end(uint32(data, index if flags & _HAS_PREPARED_XID else at + 4), committed, microseconds)

    def _parse_other(self, manager: i64, data: bytes, at: i64, length: i64) -> None:
        """Decode and report checkpoints, page images, lists of running transactions, locks and new relation files."""
        info: i64 = data[at + 16] & 0xF0
        xid = uint32(data, at + 4)
        if manager == _RM_XLOG and info <= _CHECKPOINT_ONLINE:
            next_xid_at: i64 = formats_of_wal(self.magic).checkpoint_next_xid_at
            main = self.parse_blocks(data, at, length, next_xid_at + 4)
            self.on_mark(XidMark(int64(data, main), uint32(data, main + next_xid_at), 0))
        elif manager == _RM_XLOG and info in (_IMAGE, _IMAGE_FOR_HINT):
            self.on_image(xid, info == _IMAGE, data, at, length)
        elif manager == _RM_STANDBY and info == _RUNNING_XACTS:
            main = self.parse_blocks(data, at, length, 20)
            self.on_mark(XidMark(self.start, uint32(data, main + 12), uint32(data, main + 16)))
        elif manager == _RM_STANDBY and info == _STANDBY_LOCK and xid:  # without an xid, it repeats earlier locks
            for item in self._array(data, self.parse_blocks(data, at, length, 4), 12):
                database, relation = uint32(data, item + 4), uint32(data, item + 8)
                self.on_relation(LockEvent(uint32(data, item), database, relation, self.start))
        elif manager == _RM_SMGR and info == _SMGR_CREATE:
            main = self.parse_blocks(data, at, length, 16)
            if uint32(data, main + 12) == 0:
                self.on_relation(FileCreated(xid, uint32(data, main + 4), uint32(data, main + 8)))

    def _array(self, data: bytes, index: i64, item_bytes: i64) -> range:
        """Return the index of each item of an array in the current record, whose count is stored at ``index``.

        Raises Damaged if the array extends beyond the record.
        """
        end = index + 4 + uint32(data, index) * item_bytes
        self.require(end <= self._record_end)
        return range(index + 4, end, item_bytes)


class EventReader(HeapDecoder):
    """A WAL reader that collects the events of heap_events.py.

    Without ``xids`` it collects all events. With ``xids`` it collects only those of these transactions, and without the
    data of rows.
    """

    def __init__(self, xids: set[int] | None = None) -> None:
        super().__init__()
        self.oldest_running = 0  # as in XidMark
        self._xids = xids
        self._events: list[HeapEvent] = []

    def take(self) -> list[HeapEvent]:
        """Return the events that were collected since the last call, and forget them."""
        events, self._events = self._events, []
        return events

    def on_rows(self, xid: i64, operation: i64, data: bytes, at: i64, length: i64) -> None:
        """Add a `RowEvent` for each row that the record inserts, deletes or updates, if its transaction is wanted."""
        if not self._selects(xid):
            return
        main = self.parse_rows(operation, data, at, length)
        whole = data[at : at + length] if self._xids is None and not self.compression else None
        block = self.block << 16
        if operation == INSERT:
            self._add_row(xid, 0, block | uint16(data, main), False, whole)
        elif operation == DELETE:
            self._add_row(xid, block | uint16(data, main + 4), 0, data[main + 7] & DELETE_IS_MOVE != 0, whole)
        elif operation == UPDATE:
            old = self.old_block << 16 | uint16(data, main + 4)
            self._add_row(xid, old, block | uint16(data, main + 12), False, whole)
        else:
            for number in range(uint16(data, main + 2)):
                offset = number + 1 if data[at + 16] & INIT_PAGE else uint16(data, main + 4 + 2 * number)
                self._add_row(xid, 0, block | offset, False, whole)

    def on_end(self, xid: i64, committed: bool, microseconds: i64) -> None:
        """Add a `TransactionEnd` for a commit or an abort, if the transaction is wanted."""
        if self._selects(xid):
            at = to_datetime(microseconds)
            self._events.append(
                TransactionEnd(xid, committed, self.subtransactions, self.dropped_files, at, self.start, self.end)
            )

    def on_relation(self, event: LockEvent | FileCreated) -> None:
        """Add the event of an exclusive lock or a new relation file, if its transaction is wanted."""
        if self._selects(event.xid):
            self._events.append(event)

    def on_mark(self, mark: XidMark) -> None:
        """Remember the oldest running transaction, if the record names one."""
        self.oldest_running = mark.oldest_running or self.oldest_running

    def _selects(self, xid: int) -> bool:
        """Return whether the events of the transaction ``xid`` are wanted."""
        return self._xids is None or xid in self._xids

    def _add_row(self, xid: i64, old: i64, new: i64, moved: bool, data: bytes | None) -> None:
        """Add a `RowEvent` in the current record's file. ``old`` and ``new`` are the row's addresses, or 0 for none."""
        self._events.append(RowEvent(xid, self.database, self.file, old, new, moved, data))


class PositionFinder(HeapDecoder):
    """A WAL reader that collects the times and transaction ids by which a search finds a position in the log.

    ``microseconds`` is the time that is searched for. Each value is 0 until it is found.
    """

    def __init__(self, microseconds: int = 0) -> None:
        super().__init__()
        self._moment: i64 = microseconds
        self.first_time: i64 = 0  # the time of the first commit or abort
        self.first_later_commit: i64 = 0  # the LSN of the first commit after ``microseconds``
        self.newest_xid: i64 = 0  # the newest id among the transactions that have ended
        self.marks: list[XidMark] = []

    def on_end(self, xid: i64, committed: bool, microseconds: i64) -> None:
        """Note the first transaction's time, the first commit after the searched time, and the newest ended id."""
        if self.first_time == 0:
            self.first_time = microseconds
        if committed and microseconds > self._moment and self.first_later_commit == 0:
            self.first_later_commit = self.start
        if self.newest_xid == 0 or precedes(self.newest_xid, xid):
            self.newest_xid = xid

    def on_mark(self, mark: XidMark) -> None:
        """Collect the transaction ids of a checkpoint or a list of running transactions in ``marks``."""
        self.marks.append(mark)
