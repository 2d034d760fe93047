"""Compares a few rows of the application with a folder. It changes nothing.

`compare` looks for the files of these rows as a drill does, and finds the links that `follow` must name. It blocks.
"""

from __future__ import annotations

import os
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, Final, NamedTuple

import psycopg

from threefold.health.requirements.files_survey import FolderSurvey, survey
from threefold.host.init.for_database.layouts import VALUE, layouts_of
from threefold.host.init.for_database.store_choice import overlap
from threefold.kernel.clock import SystemClock
from threefold.kernel.errors import BadInput, Refused, Unavailable
from threefold.kernel.network.deadline import deadline
from threefold.postgres import server_errors
from threefold.postgres.conninfo import checked_conninfo
from threefold.postgres.hosts import primary_dsn
from threefold.postgres.sql import read_only_session
from threefold.protect.files.rows.references import (
    Findings,
    Reference,
    ReferencedFolder,
    ReferenceFault,
    batches,
    normalised,
    read_only,
)
from threefold.protect.files.sources.file_source import excluding

_SAMPLE_ROWS: Final = 200
_TIMEOUT_S: Final = 12
_STATEMENT_MS: Final = 5000  # otherwise the server goes on with a query after its connection has ended
_MIN_SHARE: Final = 0.9  # of a column's values that name a file; a few files can have been lost long ago
_PROBES: Final = 8
_TEXT_COLUMNS: Final = """
SELECT c.oid::regclass::text AS name, array_agg(
  quote_ident(attname) || CASE WHEN atttypid IN ('uuid'::regtype, 'bpchar'::regtype) THEN '::text' ELSE '' END
  ORDER BY attnum) AS columns
FROM pg_class c JOIN pg_namespace n ON n.oid = relnamespace JOIN pg_attribute ON attrelid = c.oid
WHERE relkind IN ('r', 'p') AND NOT relispartition AND relpersistence = 'p' AND nspname !~ '^(pg_|information_schema$)'
  AND attnum > 0 AND NOT attisdropped AND atttypid = ANY('{varchar,text,uuid,bpchar}'::regtype[])
  AND has_table_privilege(c.oid, 'SELECT')
GROUP BY 1 ORDER BY 1"""

MAX_FOLLOWED: Final = 20  # with more links, their targets need a set of their own
_SURVEY_S: Final = 3.0
_CHECKSUMS_S: Final = 5.0  # then only the sizes are compared


async def references(dsn: str, database: str, name: str, query: str, below: Sequence[bytes] = ()) -> list[Reference]:
    """Read the first and the last rows of a reference query as a drill does; with ``below``, those of each such path.

    Raises Refused if the query is wrong, BadInput if it is denied, Unavailable if it is too slow.
    """
    conninfo = checked_conninfo(
        await primary_dsn(dsn), dbname=database, application_name="threefold init", connect_timeout=str(_TIMEOUT_S)
    )
    found: list[Reference] = []
    try:
        async with await psycopg.AsyncConnection.connect(conninfo, autocommit=True, prepare_threshold=None) as link:
            with deadline(link.pgconn.socket, _TIMEOUT_S):
                async with read_only(link, name):
                    await link.execute("SET LOCAL search_path = pg_catalog")
                    await link.execute(f"SET LOCAL statement_timeout = {_STATEMENT_MS}")
                    rows = await normalised(link, name, query)
                    for each in _selections(rows, below):
                        found += await _rows_of(link, each, is_needed=not found)
    except psycopg.Error as error:
        raise server_errors.of_connection(error) from None
    except TimeoutError:
        raise Unavailable(f"the database did not answer within {_TIMEOUT_S} s") from None
    except BadInput as error:
        if isinstance(error.__cause__, psycopg.errors.InsufficientPrivilege):
            raise
        raise Refused(error.message) from None
    return list(dict.fromkeys(found))


async def _rows_of(link: psycopg.AsyncConnection[Any], selection: str, *, is_needed: bool) -> list[Reference]:
    """Read one sample. On a large table, one that is not needed is left out when it takes too long."""
    with suppress(*() if is_needed else [psycopg.errors.QueryCanceled]):
        async with link.transaction():
            return [row async for batch in batches(link, f"{selection} LIMIT {_SAMPLE_ROWS}") for row in batch]
    return []


def _selections(rows: str, below: Sequence[bytes]) -> list[str]:
    """The last rows are often the newest, and show whether the application still uses the folder."""
    if not below:
        return [rows, f"{rows} OFFSET (SELECT greatest(count(*) - {_SAMPLE_ROWS}, 0) FROM ({rows}) r)"]  # noqa: S608
    starts = (f"decode('{(each + b'/').hex()}', 'hex')" for each in below)
    return [f"SELECT * FROM ({rows}) r WHERE position({each} IN path || '/'::bytea) = 1" for each in starts]  # noqa: S608


async def rows_elsewhere(dsn: str, database: str, query: str) -> dict[str, int]:
    """Count the rows whose files are in no folder, by their place. Raises ThreefoldError."""
    async with read_only_session(dsn, dbname=database, application_name="threefold init") as sql:
        return {str(row["place"]): row["rows"] for row in await sql.rows(query.replace("%", "%%")) if row["rows"]}


class FileColumn(NamedTuple):
    """A column whose values name files. The names are quoted, and ``layout`` is as in layouts.py."""

    table: str
    column: str  # with a cast to text, if it has another type
    layout: str

    @property
    def path(self) -> str:
        """Return the SQL expression for the path of a row's file."""
        return self.layout.replace(VALUE, self.column)

    def __str__(self) -> str:
        return f"{self.table}.{self.column.removesuffix('::text')}"


async def file_columns(dsn: str, database: str, lookup: Lookup) -> list[FileColumn]:
    """Find the columns whose values name files in the folder, as paths or by a layout. Raises ThreefoldError."""
    found: dict[str, FileColumn] = {}
    layouts = layouts_of(lookup.root)
    async with read_only_session(dsn, dbname=database, application_name="threefold init") as sql:
        for table in await sql.rows(_TEXT_COLUMNS):
            tried = [FileColumn(table["name"], column, layout) for column in table["columns"] for layout in layouts]
            values = ", ".join(f"CASE WHEN {each.column} <> '' THEN left({each.path}, 1024) END" for each in tried)
            query = f"SELECT ARRAY[{values}] AS texts FROM {table['name']} LIMIT {_SAMPLE_ROWS}"  # noqa: S608
            with suppress(BadInput, Refused):  # denied, or just dropped
                rows = await sql.rows(query.replace("%", "%%"))
                for number, each in enumerate(tried):
                    if str(each) not in found and _name_files([row["texts"][number] for row in rows], lookup):
                        found[str(each)] = each
    return list(found.values())


def _name_files(values: Sequence[object], lookup: Lookup) -> bool:
    """Decide whether nearly all of these values are paths of files. A few of them rule out most columns."""
    named = [Reference(os.fsencode(each)) for each in values if isinstance(each, str) and each]
    has_any = lookup.count_present(named[:: len(named) // _PROBES + 1]) > 0
    return has_any and lookup.count_present(named) >= _MIN_SHARE * len(named)


def query_of(columns: list[FileColumn]) -> str:
    """Write a reference query for the result of `file_columns`."""
    selects = (f"SELECT {each.path} AS path FROM {each.table} WHERE {each.column} <> ''" for each in columns)  # noqa: S608
    return "\nUNION ALL ".join(selects)


@dataclass(frozen=True, slots=True)
class Lookup:
    """Describes a proposed folder. ``own``: Threefold's folders, into which no link is followed."""

    root: Path
    own: Sequence[Path] = ()

    def folder_for(self, rows: Sequence[Reference]) -> ReferencedFolder:
        """Follow each link that leads out of the folder, and behind which a row has its file."""
        folder = ReferencedFolder(self.root)
        for row in rows:
            if len(folder.follow) < MAX_FOLLOWED and folder.examine(row, checksums=False) is ReferenceFault.OUTSIDE:
                wider = self._following(folder, row.path)
                folder = folder if wider.examine(Reference(row.path)) else wider
        return folder

    def count_present(self, rows: Sequence[Reference]) -> int:
        """Count the rows that have a file, of any content."""
        folder = self.folder_for(rows)
        return sum(folder.examine(Reference(each.path)) is None for each in rows)

    def survey(self, exclude: Sequence[str], follow: Sequence[str] = (), others: Sequence[Path] = ()) -> FolderSurvey:
        """Look through the folder for a limited time. ``others``: the paths of the other sets."""
        clock = SystemClock()
        until = clock.monotonic() + _SURVEY_S
        try:
            return survey(self.root, excluding(exclude), lambda: clock.monotonic() < until, follow, others)
        except OSError:
            return FolderSurvey(complete=False)

    def _following(self, folder: ReferencedFolder, path: bytes) -> ReferencedFolder:
        """Add the links on the way to this path, as far as the settings can name them."""
        names = [each for each in os.fsdecode(path).removeprefix(f"{self.root}/").split("/") if each not in {"", "."}]
        for count in range(1, len(names) + 1):
            link = "/".join(names[:count])
            if ".." in names or not link.isprintable():
                break
            if link not in folder.follow and os.path.islink(self.root / link):  # noqa: PTH114 - it raises no error
                target = Path(os.path.realpath(self.root / link))
                taken = (Path(os.path.realpath(self.root / each)) for each in ("", *folder.follow))
                if not any(overlap(target, each) for each in (*self.own, *taken)):
                    folder = replace(folder, follow=(*folder.follow, link))
        return folder


def compare(folder: ReferencedFolder, rows: Sequence[Reference]) -> Findings:
    """Compare each row with its file."""
    clock, findings = SystemClock(), Findings()
    until = clock.monotonic() + _CHECKSUMS_S
    for row in rows:
        checksums = clock.monotonic() < until
        findings.add(row, folder.examine(row, checksums=checksums), checksums=checksums)
    return findings
