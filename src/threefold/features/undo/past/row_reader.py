"""Reads one row of the past copy repeatedly. The session and the table's description are kept between the reads."""

from __future__ import annotations

from contextlib import AsyncExitStack, suppress
from dataclasses import dataclass

import psycopg

from threefold.features.undo.catalog import read_catalog
from threefold.features.undo.keys import has_key
from threefold.features.undo.names import parse_key
from threefold.features.undo.past.copy import Login, PastCopy
from threefold.features.undo.past.key_filter import KeyFilter
from threefold.features.undo.row_pairs import parse_tid
from threefold.features.undo.rules import ApplicationRules
from threefold.features.undo.session import Session
from threefold.features.undo.tables import Table, same_columns, shortened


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

    def __init__(self, copy: PastCopy, login: Login, rules: ApplicationRules, table: Table, key: str) -> None:
        """Parse the text ``key`` into the values of the table's key columns, without opening a session yet."""
        self._copy = copy
        self._login = login
        self._rules = rules
        self._live = table
        self._key = key
        self._values = dict(zip(table.key, parse_key(key, table.name, table.key), strict=True))
        self._stack = AsyncExitStack()
        self._session: Session | None = None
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

    async def _describe(self, session: Session) -> None:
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

    def _query_for(self, table: Table, key_columns: list[str]) -> str:
        """Return the query for the row's address, its xmin, whether it is erased, and its values with their hashes."""
        texts = table.text_by_name
        return f"""
            SELECT pg_relation_filenode(t.tableoid), t.ctid::text, t.xmin::text, {self._rules.erased(texts) or "false"},
                   ARRAY[{", ".join(map(shortened, texts.values()))}],
                   ARRAY[{", ".join(f"hashtextextended({text}, 0)" for text in texts.values())}]
            FROM {table.only} t WHERE {has_key(table, self._key, key_columns)}"""

    async def _select(self, session: Session) -> RowState | None:
        """Run the prepared query and return the row's state, or None if the row or its table does not exist."""
        if not self._query or not (rows := await session.rows(self._query)):
            return None
        file, tid, xmin, erased, *lists = rows[0]
        values, hashes = (dict(zip(self._names, each, strict=True)) for each in lists)
        return RowState((file, parse_tid(tid.encode())), int(xmin), bool(erased), values, hashes)
