"""Lists the versions of one row, by moving the past copy to each commit that may have changed it.

While the row exists, the log names its address. While it does not, a commit is examined if one of its records may
create the key. That record can precede the commit of the delete: an INSERT writes its row before it waits for the key.
Commits that create or delete files are always examined.

The row is read repeatedly, so the session and the table's description are kept between the reads.

`KeyFilter` decides from a WAL record whether it may give a row a certain key (access/heapam_xlog.h, storage/bufpage.h).
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping
from contextlib import AsyncExitStack, aclosing, suppress
from dataclasses import dataclass
from datetime import datetime
from enum import Enum, auto
from typing import Final
from uuid import UUID

import psycopg

from threefold.features.undo.application_rules import ApplicationRules
from threefold.features.undo.catalog_reader import read_catalog
from threefold.features.undo.log.scanner import LogScanner, full_xid
from threefold.features.undo.names import parse_key
from threefold.features.undo.past.past_copy import PastCopy, PastLogin, TableLocked
from threefold.features.undo.records_results import RowVersion
from threefold.features.undo.row_pairs import parse_tid
from threefold.features.undo.tables import INTEGERS, TEXTS, UserColumn, UserTable, same_columns, shortened
from threefold.features.undo.typed_keys import has_key
from threefold.features.undo.undo_session import UndoSession
from threefold.kernel.errors import NotFound
from threefold.kernel.lsn import Lsn
from threefold.kernel.output.progress import Progress
from threefold.postgres.wal.heap import INSERT, HeapDecoder
from threefold.postgres.wal.heap_events import FileCreated, LockEvent, RowEvent, TransactionEnd
from threefold.postgres.wal.layout import PAGE_BYTES
from threefold.postgres.wal.splitter import uint32

_KEYS_UPDATED: Final = 0x10  # in the infobits of an update: a column of a unique index may have changed
_PAGE_HEADER: Final = 24
_TUPLE_HEADER: Final = 23  # its last byte is the offset of the values
_LOGGED_TUPLE_HEADER: Final = 5  # the end of the tuple's header

MAX_VERSIONS: Final = 1000
_FIRST_USER_FILE: Final = 16384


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


@dataclass(frozen=True, slots=True)
class RowState:
    """One row at one position of the past copy: its address, the transaction that wrote it, and its values."""

    address: tuple[int, int]  # file, tid
    xmin: int
    erased: bool
    values: dict[str, str | None]
    hashes: dict[str, int | None]  # of the whole values


class RowReader:
    """Reads the row with one key from the past copy, again at each position that the copy reaches.

    ``table`` is the table as it is now. ``files`` and ``key_filter`` describe it as it was at the last read.
    """

    def __init__(self, copy: PastCopy, login: PastLogin, rules: ApplicationRules, table: UserTable, key: str) -> None:
        """Parse the text ``key`` into the values of the table's key columns, without opening a session yet."""
        self._copy = copy
        self._login = login
        self._rules = rules
        self._live = table
        self._key = key
        self._values = dict(zip(table.key, parse_key(key, table.name, table.key), strict=True))
        self._stack = AsyncExitStack()
        self._session: UndoSession | None = None
        self._query = ""  # empty: the table or its key columns do not exist
        self._names: list[str] = []
        self.files: set[int] = set()
        self.key_filter = KeyFilter({}, same_order=False)

    async def read(self) -> RowState | None:
        """Return the row as it is at the copy's present position, or None if it does not exist there.

        Raises TableLocked, or NotFound if the database does not exist.
        """
        if self._session:
            with suppress(psycopg.Error):  # the replay may have ended the session; other errors occur again below
                return await self._select(self._session)
        await self.aclose()
        async with AsyncExitStack() as stack:
            session = await stack.enter_async_context(self._copy.session(self._login))
            await session.configure({"lock_timeout": "1ms"})
            await self._describe(session)
            state = await self._select(session)
            self._session, self._stack = session, stack.pop_all()
        return state

    async def aclose(self) -> None:
        """Close the session, so that the next read connects and describes the table again."""
        self._session = None
        await self._stack.aclose()

    async def _describe(self, session: UndoSession) -> None:
        """Look the table up in the copy's catalog, and derive its files, the key's filter and the row's query."""
        table = (await read_catalog(session, like=self._live)).counterpart(self._live)
        self.files, self._query = set(), ""
        if table is None:
            return
        then = same_columns(table, self._live)
        key = {then.get(name, self._live.columns[name]): value for name, value in self._values.items()}
        complete = self._values.keys() <= then.keys()
        self.files = {heap.file for heap in table.heaps}
        self.key_filter = KeyFilter(key, same_order=complete and not table.partitioned)
        if complete:
            self._names, self._query = list(table.columns), self._query_for(table, [column.name for column in key])

    def _query_for(self, table: UserTable, key_columns: list[str]) -> str:
        """Return the query for the row's address, its xmin, whether it is erased, and its values with their hashes."""
        texts = table.text_by_name
        return f"""
            SELECT pg_relation_filenode(t.tableoid), t.ctid::text, t.xmin::text, {self._rules.erased(texts) or "false"},
                   ARRAY[{", ".join(map(shortened, texts.values()))}],
                   ARRAY[{", ".join(f"hashtextextended({text}, 0)" for text in texts.values())}]
            FROM {table.only} t WHERE {has_key(table, self._key, key_columns)}"""

    async def _select(self, session: UndoSession) -> RowState | None:
        """Run the prepared query and return the row's state, or None if the row or its table does not exist."""
        if not self._query or not (rows := await session.rows(self._query)):
            return None
        file, tid, xmin, erased, *lists = rows[0]
        values, hashes = (dict(zip(self._names, each, strict=True)) for each in lists)
        return RowState((file, parse_tid(tid.encode())), int(xmin), bool(erased), values, hashes)


class _Effect(Enum):
    """What an open transaction may have done that could matter to the followed row."""

    CHANGES_ROW = auto()
    INSERTS_KEY = auto()
    ASSIGNS_KEY = auto()
    CHANGES_SCHEMA = auto()


class HistoryReader:
    """Follows one row through the log, and collects its ``versions``.

    ``table`` is the table as it is now. ``next_xid`` is the live server's, and completes the ids in the log to 64 bits.
    """

    def __init__(
        self, copy: PastCopy, login: PastLogin, rules: ApplicationRules, table: UserTable, key: str, next_xid: int
    ) -> None:
        """Prepare to follow the row of ``table`` with the key ``key`` while ``copy`` replays the log."""
        self.versions: list[RowVersion] = []
        self.erased = False
        self._copy = copy
        self._login = login
        self._next_xid = next_xid
        self._row = RowReader(copy, login, rules, table, key)
        self._state: RowState | None = None
        self._known = False  # false while the table is locked or the database does not exist
        self._always_locked = True  # whether the table was locked at each read so far
        self._effects: dict[int, set[_Effect]] = defaultdict(set)

    async def read(self, scanner: LogScanner, since: datetime, progress: Progress) -> None:
        """Collect the row's versions from the copy's position, which is that of ``since``, to the log's end.

        It stops at `MAX_VERSIONS`.
        """
        start = await scanner.open_since(Lsn(self._copy.position))
        progress.step("history", "following the row through the log", total=scanner.end - start)
        async with aclosing(self._row), aclosing(scanner.events(start)) as batches:
            await self._read_state()
            self._add_version(None, since, None)
            async for batch in batches:
                for event in batch:
                    if isinstance(event, TransactionEnd):
                        await self._end_transaction(event, since)
                        if len(self.versions) >= MAX_VERSIONS:
                            return
                    elif event.database == self._login.database_oid:
                        self._note(event)

    def _note(self, event: RowEvent | LockEvent | FileCreated) -> None:
        """Note whether an event's transaction may have changed the row, created its key or changed the schema."""
        if not self._known or isinstance(event, FileCreated):
            self._effects[event.xid].add(_Effect.CHANGES_ROW)
        if not isinstance(event, RowEvent) or event.file < _FIRST_USER_FILE:
            self._effects[event.xid].add(_Effect.CHANGES_SCHEMA)
        elif self._state and (event.file, event.old) == self._state.address:
            self._effects[event.xid].add(_Effect.CHANGES_ROW)
        elif event.file in self._row.files and self._row.key_filter.accepts(event):
            self._effects[event.xid].add(_Effect.ASSIGNS_KEY if event.old else _Effect.INSERTS_KEY)

    async def _end_transaction(self, end: TransactionEnd, since: datetime) -> None:
        """Examine the row after a transaction's end, if the transaction may have changed or created it.

        An abort is examined only while the table is locked, because it may release the lock.
        """
        effects = {each for xid in (end.xid, *end.subtransactions) for each in self._effects.pop(xid, ())}
        if end.end <= self._copy.position or (self._known and not end.committed):
            return
        if _Effect.CHANGES_SCHEMA in effects:
            await self._row.aclose()
        creates = self._state is None and (_Effect.INSERTS_KEY in effects or _Effect.ASSIGNS_KEY in effects)
        if creates or _Effect.CHANGES_ROW in effects or any(file in self._row.files for _, file in end.dropped):
            await self._examine(end, since, inserts=_Effect.INSERTS_KEY in effects)

    async def _examine(self, end: TransactionEnd, since: datetime, *, inserts: bool) -> None:
        """Move the copy past the transaction's ``end``, read the row, and add a version if it has changed.

        ``inserts`` says that the transaction may have inserted the key. If the table was locked from ``since`` until
        now, the row counts as having existed, unless the lock's owner has inserted it.
        """
        old, first = self._state, self._always_locked
        await self._copy.advance(end.end, self._login)
        await self._read_state()
        written = self._state and self._state.xmin in (end.xid, *end.subtransactions)
        if first and not (written and inserts):
            self._add_version(None, end.at if written else since, None)
        else:
            self._add_version(old, end.at, full_xid(end.xid, self._next_xid))

    async def _read_state(self) -> None:
        """Read the row at the copy's position. Its state is unknown if its table is locked or its database absent."""
        self._known = False
        try:
            self._state, self._known = await self._row.read(), True
        except TableLocked:
            return
        except NotFound:
            pass
        self._always_locked = False
        self.erased |= bool(self._state and self._state.erased)

    def _add_version(self, old: RowState | None, at: datetime, transaction: int | None) -> None:
        """Add a version to the history if the row's present state differs from ``old``."""
        if version := _version(old, self._state, at, transaction):
            self.versions.append(version)


def _version(old: RowState | None, new: RowState | None, at: datetime, transaction: int | None) -> RowVersion | None:
    """Describe the change between two states of a row as a version, or return None if nothing has changed."""
    if new is None:
        return RowVersion("deleted", at, transaction, {}) if old else None
    if old is None:
        return RowVersion("inserted" if transaction else "existed", at, transaction, new.values)
    changed = tuple(name for name, digest in new.hashes.items() if digest != old.hashes.get(name))
    return RowVersion("updated", at, transaction, new.values, changed) if changed else None
