"""Lists the versions of one row, by moving the past copy to each commit that may have changed it.

While the row exists, the log names its address. While it does not, a commit is examined if one of its records for the
table contains the bytes of the key. Commits that create or delete files are always examined.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import aclosing, suppress
from dataclasses import dataclass
from datetime import datetime
from typing import Final
from uuid import UUID

from psycopg import errors

from threefold.kernel.errors import NotFound
from threefold.kernel.lsn import Lsn
from threefold.kernel.progress import Progress
from threefold.postgres.heap_events import FileCreated, HeapEvent, RowEvent, TransactionEnd
from threefold.records.catalog import read_catalog
from threefold.records.keys import has_key
from threefold.records.log.scanner import LogScanner, full_xid
from threefold.records.names import parse_key
from threefold.records.past.copy import Login, PastCopy
from threefold.records.results import RowVersion
from threefold.records.row_pairs import parse_tid
from threefold.records.rules import ApplicationRules
from threefold.records.session import Session
from threefold.records.tables import INTEGERS, TEXTS, Table, same_columns, shortened

MAX_VERSIONS: Final = 1000


@dataclass(frozen=True, slots=True)
class _State:
    address: tuple[int, int]  # file, tid
    values: dict[str, str | None]
    hashes: dict[str, int | None]  # of the whole values


class HistoryReader:
    """``table``: as it is now. ``next_xid``: of the live server."""

    def __init__(
        self, copy: PastCopy, login: Login, rules: ApplicationRules, table: Table, key: str, next_xid: int
    ) -> None:
        self.versions: list[RowVersion] = []
        self.erased = False
        self._copy = copy
        self._login = login
        self._rules = rules
        self._live = table
        self._key = key
        self._next_xid = next_xid
        self._bytes = key_bytes(table, parse_key(key, table.name, table.key))
        self._files: set[int] = set()
        self._state: _State | None = None
        self._known = False  # false while the table is locked or the database does not exist
        self._suspects: set[int] = set()

    async def read(self, scanner: LogScanner, since: datetime, progress: Progress) -> None:
        """Read from the copy's position, which is that of ``since``, to the log's end."""
        await self._examine(since, None)
        start = await scanner.open_since(Lsn(self._copy.position))
        progress.step("history", "following the row through the log", total=scanner.end - start)
        async with aclosing(scanner.events(start)) as batches:
            async for batch in batches:
                for event in batch:
                    if self._is_relevant(event) and isinstance(event, TransactionEnd):
                        await self._copy.advance(event.end, self._login)
                        await self._examine(event.at, full_xid(event.xid, self._next_xid))
                        if len(self.versions) >= MAX_VERSIONS:
                            return

    def _is_relevant(self, event: HeapEvent) -> bool:
        """Notes the transactions that may change the row. True for the commit of such a transaction."""
        if isinstance(event, TransactionEnd):
            own = self._suspects.intersection((event.xid, *event.subtransactions))
            self._suspects -= own
            drops = any(file in self._files for _, file in event.dropped)
            return event.committed and event.end > self._copy.position and bool(own or drops)
        if event.database == self._login.database_oid and (
            not self._known or isinstance(event, FileCreated) or (isinstance(event, RowEvent) and self._touches(event))
        ):
            self._suspects.add(event.xid)
        return False

    def _touches(self, event: RowEvent) -> bool:
        if event.file not in self._files:
            return False
        if self._state:
            return (event.file, event.old) == self._state.address
        return bool(event.new) and (event.data is None or all(part in event.data for part in self._bytes))

    async def _examine(self, at: datetime, transaction: int | None) -> None:
        old, self._known = self._state, False
        with suppress(NotFound):
            async with self._copy.session(self._login) as session:
                with suppress(errors.LockNotAvailable):
                    self._state, self._known = await self._read_row(session), True
        if version := _version(old, self._state, at, transaction):
            self.versions.append(version)

    async def _read_row(self, session: Session) -> _State | None:
        table = (await read_catalog(session, like=self._live)).counterpart(self._live)
        self._files = {heap.file for heap in table.heaps} if table else set()
        if table is None or not set(self._live.key) <= (then := same_columns(table, self._live)).keys():
            return None
        texts = table.text_by_name
        rows = await session.rows(f"""
            SELECT pg_relation_filenode(t.tableoid), t.ctid::text, {self._rules.erased(texts) or "false"},
                   ARRAY[{", ".join(map(shortened, texts.values()))}],
                   ARRAY[{", ".join(f"hashtextextended({text}, 0)" for text in texts.values())}]
            FROM {table.only} t WHERE {has_key(table, self._key, [then[name].name for name in self._live.key])}""")
        if not rows:
            return None
        file, tid, erased, *lists = rows[0]
        self.erased |= bool(erased)
        return _State((file, parse_tid(tid.encode())), *(dict(zip(texts, each, strict=True)) for each in lists))


def _version(old: _State | None, new: _State | None, at: datetime, transaction: int | None) -> RowVersion | None:
    if new is None:
        return RowVersion("deleted", at, transaction, {}) if old else None
    if old is None:
        return RowVersion("inserted" if transaction else "existed", at, transaction, new.values)
    changed = tuple(name for name, digest in new.hashes.items() if digest != old.hashes.get(name))
    return RowVersion("updated", at, transaction, new.values, changed) if changed else None


def key_bytes(table: Table, values: Sequence[str]) -> list[bytes]:
    """Bytes that a stored row with this key contains. Values whose stored form is not known are left out."""
    parts = []
    for name, value in zip(table.key, values, strict=True):
        kind = table.columns[name].type
        with suppress(ValueError, OverflowError):
            if kind in INTEGERS:  # at most four bytes: the column may have been widened since
                parts.append(int(value).to_bytes(8, "little", signed=True)[: min(int(kind[-1]), 4)])
            elif kind == "pg_catalog.uuid":
                parts.append(UUID(value).bytes)
            elif kind in TEXTS:
                parts.append(value.encode("ascii"))
    return parts
