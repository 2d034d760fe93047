"""Compares a few rows of the application with a folder. Reads only, and at most `_SAMPLE_ROWS` rows of a table."""

from __future__ import annotations

import os
from contextlib import suppress
from pathlib import Path
from typing import Final

from threefold.kernel.errors import BadInput, Refused
from threefold.postgres.sql import read_only_session

_SAMPLE_ROWS: Final = 200
_MIN_SHARE: Final = 0.9  # of a column's values that name a file; a few files can have been lost long ago
_TEXT_COLUMNS: Final = """
SELECT c.oid::regclass::text AS name, array_agg(quote_ident(attname) ORDER BY attnum) AS columns
FROM pg_class c JOIN pg_namespace n ON n.oid = relnamespace JOIN pg_attribute ON attrelid = c.oid
WHERE relkind IN ('r', 'p') AND NOT relispartition AND relpersistence = 'p' AND nspname !~ '^(pg_|information_schema$)'
  AND attnum > 0 AND NOT attisdropped AND atttypid IN ('varchar'::regtype, 'text'::regtype)
  AND has_table_privilege(c.oid, 'SELECT')
GROUP BY 1 ORDER BY 1"""


async def referenced_paths(dsn: str, database: str, query: str) -> list[str]:
    """The first paths of a reference query. Raises BadInput if it is denied, Refused if it is wrong, Unavailable."""
    async with read_only_session(dsn, dbname=database, application_name="threefold init") as sql:
        rows = await sql.rows(f"SELECT path FROM ({query}) q LIMIT {_SAMPLE_ROWS}".replace("%", "%%"))  # noqa: S608
    return [row["path"] for row in rows if row["path"]]


def count_present(folder: Path, paths: list[str]) -> int:
    """How many of the relative paths are files in the folder."""
    inside = (each for each in paths if not each.startswith("/") and ".." not in each.split("/"))
    return sum(os.path.isfile(folder / each) for each in inside)  # noqa: PTH113 - it raises no error


async def file_columns(dsn: str, database: str, folder: Path) -> list[tuple[str, str]]:
    """The tables and text columns, quoted, whose values name files in the folder. Raises ThreefoldError."""
    found = []
    async with read_only_session(dsn, dbname=database, application_name="threefold init") as sql:
        for table in await sql.rows(_TEXT_COLUMNS):
            values = ", ".join(f"left({column}, 1024)" for column in table["columns"])
            query = f"SELECT ARRAY[{values}] AS texts FROM {table['name']} LIMIT {_SAMPLE_ROWS}"  # noqa: S608
            with suppress(BadInput, Refused):  # denied, or just dropped
                rows = await sql.rows(query.replace("%", "%%"))
                for number, column in enumerate(table["columns"]):
                    paths = [text for row in rows if isinstance(text := row["texts"][number], str) and text]
                    if paths and count_present(folder, paths) >= _MIN_SHARE * len(paths):
                        found.append((table["name"], column))
    return found


def query_of(columns: list[tuple[str, str]]) -> str:
    """A reference query for the result of `file_columns`."""
    selects = (f"SELECT {column} AS path FROM {table} WHERE {column} <> ''" for table, column in columns)  # noqa: S608
    return "\nUNION ALL ".join(selects)
