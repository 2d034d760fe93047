"""Compares the rows of a recovered database with its restored files, within a time limit, and says why one is lacking.

The set's query `references` runs three times. First it sees only the rows of the last commits (last_saves.py), so that
these are checked however large the tables are. Then it sees all rows, for as long as the time lasts. If files are
lacking, it finally sees only the older rows: a file that none of them names belongs to the last commits.

A file's presence and size are compared. Its checksum is left to the drills.
"""

from __future__ import annotations

import asyncio
import os
import re
from collections import Counter
from collections.abc import AsyncIterator, Callable, Collection, Sequence
from contextlib import AsyncExitStack, suppress
from dataclasses import dataclass, field
from math import ceil
from typing import Any, Final

from psycopg.rows import tuple_row

from threefold.kernel.clock import Clock
from threefold.kernel.errors import ThreefoldError, Unavailable
from threefold.kernel.output.sql_text import identifier
from threefold.protect.files.rows.lacking_files import LackCause
from threefold.protect.files.rows.references import (
    Connection,
    Reference,
    ReferencedFolder,
    ReferenceFault,
    batches,
    normalised,
    read_only,
    with_columns,
    without_rows,
)
from threefold.protect.files.rows.row_queries import names_in
from threefold.recover.files.last_saves import LastSaves
from threefold.recover.files.query_fence import QueryFence
from threefold.storage.files.file_version import is_safe, shown

MAX_NAMED: Final = 500  # further files are only counted, with an unknown cause
_SHARES: Final = (0.35, 0.65)  # of the time, after which the first and the second run of the query end
# A superuser runs this with the application's search_path, so each operator and each type has its schema.
_TABLES: Final = """
SELECT nspname, relname
FROM pg_catalog.pg_class c JOIN pg_catalog.pg_namespace n ON n.oid OPERATOR(pg_catalog.=) relnamespace
WHERE relkind OPERATOR(pg_catalog.=) ANY('{r,p,v,m,f}'::pg_catalog."char"[])
  AND relname OPERATOR(pg_catalog.=) ANY(%(words)s::pg_catalog.name[])
  AND nspname OPERATOR(pg_catalog.<>) 'pg_catalog'::pg_catalog.name
  AND (nspname OPERATOR(pg_catalog.=) ANY(%(words)s::pg_catalog.name[]) OR pg_catalog.pg_table_is_visible(c.oid))
"""


@dataclass(slots=True)
class CheckedRows:
    """The result of comparing the rows of one set with its files.

    ``rows`` counts the compared rows. Unless ``is_complete``, the time did not suffice for all. ``lacking`` has the
    first files that are absent or have another size, and ``more`` counts the others. ``error`` says why the check has
    ended early. ``has_limit`` is as in `LastSaves`.
    """

    rows: int = 0
    is_complete: bool = True
    lacking: dict[str, LackCause] = field(default_factory=dict)
    more: int = 0
    error: str = ""
    has_limit: bool = False

    @property
    def counts(self) -> Counter[LackCause]:
        """Count the lacking files by their cause."""
        return Counter(self.lacking.values()) + Counter({LackCause.UNKNOWN: self.more})

    def facts(self) -> dict[str, Any]:
        """Return the result for a command's JSON output."""
        return {
            "checked": self.rows,
            "complete": self.is_complete,
            "error": self.error or None,
            "counts": {cause.value: count for cause, count in self.counts.items()},
            "without_file": [{"path": path, "cause": cause.value} for path, cause in self.lacking.items()],
        }


@dataclass(frozen=True, slots=True)
class Suspect:
    """A file that is not as its row says. ``is_late``: only rows of the last commits name it; None: unknown."""

    path: bytes
    fault: ReferenceFault
    is_late: bool | None = None


@dataclass(frozen=True, slots=True)
class LackEvidence:
    """What the stores show about one set, from which the cause of each lacking file follows.

    - ``saves`` is None if the last commits are unknown.
    - ``known`` has the uploads that had never returned at an earlier recovery, and were not stored since.
    - ``unstored`` has the paths that the agent knew of, but had not stored.
    - ``gaps`` has the paths at and below which the protection had a gap. "" is the whole set.
    - ``missing_before`` is the number of files that the agent's last lookup missed, or None if that is unknown.
    - ``follows_row`` says that the application writes a file after its row's commit.
    """

    saves: LastSaves | None
    is_excluded: Callable[[bytes], bool]
    known: Collection[str]
    unstored: Collection[str]
    gaps: Collection[str]
    missing_before: int | None
    follows_row: bool

    def causes(self, suspects: Sequence[Suspect]) -> dict[str, LackCause]:
        """Return the cause for each file, by its path as people read it."""
        found = {shown(each.path): self._cause(each) for each in suspects}
        # One of the last commits may only have changed a row whose file was missing long before.
        late = {shown(each.path) for each in suspects if each.is_late}.difference(self.known)
        older = [path for path in found if path not in late and path not in self.known]
        if self.missing_before is None or len(older) < self.missing_before:
            found |= {path: LackCause.UNKNOWN for path in late if found[path] is not LackCause.NOT_IN_SET}
        return found

    def _cause(self, suspect: Suspect) -> LackCause:
        """Decide why one file is lacking. Any cause that the stores do not prove is unknown."""
        path, saves = shown(suspect.path), self.saves
        if suspect.fault is ReferenceFault.OUTSIDE or self.is_excluded(suspect.path):
            return LackCause.NOT_IN_SET
        if path in self.unstored or (saves and saves.unprotected and suspect.is_late):
            return LackCause.UNPROTECTED
        if path in self.known:
            return LackCause.NEVER_RETURNED
        is_in_gap = any(not gap or f"{path}/".startswith(f"{gap}/") for gap in self.gaps)
        is_unproved = is_in_gap or self.follows_row or suspect.fault is ReferenceFault.UNREADABLE
        if saves is None or suspect.is_late is None or is_unproved:
            return LackCause.UNKNOWN
        if not suspect.is_late:
            return LackCause.MISSING_BEFORE
        return LackCause.NEVER_RETURNED if saves.awaited else LackCause.UNKNOWN


@dataclass(slots=True)
class RowComparison:
    """Compares the rows of the set ``name`` with its ``folder``, one database after another.

    It counts the rows in ``result``, and collects the files that are not as their rows say in ``suspects``.
    """

    name: str
    query: str
    folder: ReferencedFolder
    saves: LastSaves | None
    clock: Clock
    result: CheckedRows = field(default_factory=CheckedRows)
    suspects: list[Suspect] = field(default_factory=list)
    _tables: Sequence[tuple[str, str]] = ()  # those of the present database that the query names, with their schemas
    _fence: QueryFence | None = None

    async def compare(self, connection: Connection, prefix: bytes, within_s: float, as_role: str = "") -> None:
        """Compare one database, whose files are below ``prefix`` in the set. Raises BadInput for a wrong query.

        A superuser's session needs ``as_role``, with whose rights the query then runs.
        """
        began = self.clock.monotonic()
        async with read_only(connection, self.name):
            cursor = await connection.cursor(row_factory=tuple_row).execute(_TABLES, {"words": names_in(self.query)})
            self._tables = await cursor.fetchall()
        self._fence = QueryFence(connection, self.name, as_role, self._tables) if as_role else None

        first_end, second_end = (began + share * within_s for share in _SHARES)
        faults: dict[bytes, ReferenceFault] = {}  # by the path as the row has it
        if self.saves and self.saves.transactions:
            with suppress(ThreefoldError):  # the next run reports a wrong query
                async for batch in self._rows(connection, self._only(late=True), first_end):
                    faults |= await asyncio.to_thread(self._faults, batch, prefix)
        try:
            async for batch in self._rows(connection, self.query, second_end):
                faults |= await asyncio.to_thread(self._faults, batch, prefix)
                self.result.rows += len(batch)
        except Unavailable:
            self.result.is_complete = False

        named = list(faults)[: MAX_NAMED - len(self.suspects)]
        self.result.more += len(faults) - len(named)
        older = await self._named_by_older_rows(connection, named, began + within_s)
        for path in named:
            is_late = None if older is None else path not in older
            self.suspects.append(Suspect(Reference(path).below(prefix).path, faults[path], is_late))

    async def _named_by_older_rows(self, connection: Connection, paths: list[bytes], end: float) -> set[bytes] | None:
        """Return those of the paths that a row from before the last commits names, or None if that is unknown."""
        if self.saves is None:
            return None
        if not (paths and self.saves.transactions):
            return set(paths)
        with suppress(ThreefoldError):  # for example, a view has no xmin, and a role may read only some columns
            batches_of_older = self._rows(connection, self._only(late=False), end, paths)
            return {row.path async for batch in batches_of_older for row in batch}
        return None

    def _only(self, *, late: bool) -> str:
        """Rewrite the query so that its tables have only the rows of the last commits, or only all others.

        Each table gets a WITH query of its own name. That hides the table once its schema is removed from the text.
        """
        ids = ",".join(map(str, self.saves.transactions if self.saves else ()))
        condition = f"{'' if late else 'NOT '}(xmin = ANY('{{{ids}}}'::pg_catalog.xid[]))"
        query, replacements = self.query.strip().rstrip("; "), []
        for schema, table in self._tables:
            qualifier = rf'(?<![\w$"]){_spellings(schema)}\s*\.\s*(?={_spellings(table)}(?![\w$]))'
            query = re.sub(qualifier, "", query)
            rows = f"SELECT * FROM {identifier(schema)}.{identifier(table)} WHERE {condition}"  # noqa: S608
            replacements.append(f"{identifier(table)} AS NOT MATERIALIZED ({rows})")
        return f"WITH {', '.join(replacements)} SELECT * FROM (\n{query}\n) own"  # noqa: S608

    async def _rows(
        self, connection: Connection, query: str, end: float, paths: Sequence[bytes] = ()
    ) -> AsyncIterator[list[Reference]]:
        """Yield the rows of a query, or only those with one of ``paths``. Raises Unavailable at the time ``end``."""
        async with AsyncExitStack() as stack:
            if self._fence:
                columns = await self._fence.columns(without_rows(query), self._left_ms(end))
                rows = _with_paths(with_columns(connection, self.name, query, columns), paths)
                rows = await stack.enter_async_context(self._fence.around(rows, self._left_ms(end)))
            else:
                await stack.enter_async_context(read_only(connection, self.name))
                await connection.execute(f"SET LOCAL jit = off; SET LOCAL statement_timeout = {self._left_ms(end)}")
                rows = _with_paths(await normalised(connection, self.name, query), paths)
            async for batch in batches(connection, rows):
                yield batch
                await connection.execute(f"SET LOCAL statement_timeout = {self._left_ms(end)}")

    def _left_ms(self, end: float) -> int:
        """Return the milliseconds until ``end``. Raises Unavailable if there are none."""
        if (left_s := end - self.clock.monotonic()) <= 0:
            raise Unavailable("the time for the check is over")
        return ceil(1000 * left_s)

    def _faults(self, batch: list[Reference], prefix: bytes) -> dict[bytes, ReferenceFault]:
        """Return the fault of each row whose file is absent or has another size. Blocks."""
        root, found = os.fsencode(self.folder.root) + b"/" + prefix, {}
        for row in batch:
            with suppress(OSError):  # one system call decides the usual case
                if is_safe(row.path) and row.size in {None, os.stat(root + row.path).st_size}:  # noqa: PTH116
                    continue
            if fault := self.folder.examine(Reference(row.path, row.size).below(prefix)):
                found[row.path] = fault
        return found


class RowVisit(RowComparison):
    """Only lets the ``folder`` resolve the path of each row, before the files are restored."""

    def _faults(self, batch: list[Reference], prefix: bytes) -> dict[bytes, ReferenceFault]:
        for row in batch:
            self.folder.resolve(row.below(prefix).path)
        return {}


def _with_paths(rows: str, paths: Sequence[bytes]) -> str:
    """Limit a `normalised` query to the rows with one of these paths, if any are given."""
    listed = ", ".join(f"pg_catalog.decode('{each.hex()}', 'hex')" for each in paths)
    return f"SELECT * FROM ({rows}) r WHERE path IN ({listed})" if paths else rows  # noqa: S608


def _spellings(name: str) -> str:
    """Return a regular expression for a name as SQL can spell it: plain in any case, or quoted."""
    quoted = name.replace('"', '""')
    return f'(?:(?i:{re.escape(name)})|"{re.escape(quoted)}")'
