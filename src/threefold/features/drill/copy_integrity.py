"""Checks every database of the copy: row counts, a checksum of each table, foreign keys, page checksums and amcheck.

A table's checksum is the sum of its rows' 64-bit hashes, so it is independent of their order. Computing it reads every
value, also those in TOAST tables, and PostgreSQL verifies each page that it reads. A foreign key is checked with the
query by which PostgreSQL validates one: the constraint alone proves nothing, because triggers can be disabled.

PostgreSQL's pg_amcheck checks the structure of indexes and rows. It needs the extension ``amcheck`` in a database and
is skipped without it. Installing the extension changes the database, so this is done only in the temporary copy of a
recovery drill.
"""

from __future__ import annotations

import asyncio
import contextlib
import subprocess
import tempfile
from collections.abc import Sequence
from pathlib import Path
from typing import Final

import psycopg
from psycopg.conninfo import conninfo_to_dict

from threefold.features.drill.drill_copy import Connection, DrillCopy, rows_of
from threefold.features.drill.drill_result import DrillCheck, ForeignKeyResult, IntegrityResult, TableResult
from threefold.kernel.errors import Damaged, NotFound
from threefold.kernel.output.progress import Progress
from threefold.kernel.output.words import first_line
from threefold.postgres.binaries import Binaries

_CHECK_LINES_KEPT: Final = 20
_FOUND_DAMAGE: Final = 2  # pg_amcheck exits with 1 if it cannot check


_NAMED: Final = 5  # problems in a summary
_TABLES: Final = """\
SELECT c.oid::regclass::text, c.relpersistence = 'u' FROM pg_class c JOIN pg_namespace n ON n.oid = c.relnamespace
WHERE c.relkind IN ('r', 'm') AND c.relispopulated AND c.relpersistence <> 't'
  AND n.nspname NOT IN ('pg_catalog', 'information_schema') ORDER BY 1"""
_CHECKSUM: Final = 'SELECT count(*), coalesce(sum(hashtextextended(ROW(t.*)::text COLLATE "C", 0)), 0) FROM ONLY {} t'
# Constraints with a parent are the partitions' shares of it. The casts and the collation are those of ri_triggers.c.
_FOREIGN_KEYS: Final = """\
SELECT k.conrelid::regclass::text, k.conname, k.confrelid::regclass::text, k.convalidated, format(
    'SELECT count(*) FROM %s %s c WHERE num_nonnulls(%s) >= %s AND NOT EXISTS (SELECT FROM %s %s p WHERE %s)',
    CASE WHEN child.relkind <> 'p' THEN 'ONLY' END, k.conrelid::regclass, pairs.columns,
    CASE WHEN k.confmatchtype = 'f' THEN 1 ELSE cardinality(k.conkey) END,
    CASE WHEN parent.relkind <> 'p' THEN 'ONLY' END, k.confrelid::regclass, pairs.conditions)
FROM pg_constraint k JOIN pg_class child ON child.oid = k.conrelid JOIN pg_class parent ON parent.oid = k.confrelid,
LATERAL (
    SELECT string_agg(format('c.%I', c.attname), ', ') AS columns,
           string_agg(format('p.%I%s OPERATOR(%s.%s) c.%I%s%s',
               p.attname, CASE WHEN l.typtype <> 'p' THEN '::' || format_type(l.oid, -1) END,
               o.oprnamespace::regnamespace, o.oprname,
               c.attname, CASE WHEN r.typtype <> 'p' THEN '::' || format_type(r.oid, -1) END,
               ' COLLATE ' || nullif(p.attcollation, 0)::regcollation), ' AND ') AS conditions
    FROM unnest(k.conkey, k.confkey, k.conpfeqop) AS pair (child, parent, equals)
    JOIN pg_attribute c ON (c.attrelid, c.attnum) = (k.conrelid, pair.child)
    JOIN pg_attribute p ON (p.attrelid, p.attnum) = (k.confrelid, pair.parent)
    JOIN pg_operator o ON o.oid = pair.equals
    JOIN pg_type l ON l.oid = o.oprleft JOIN pg_type r ON r.oid = o.oprright
) pairs
WHERE k.contype = 'f' AND k.conparentid = 0 AND child.relpersistence <> 't' ORDER BY 1, 2"""
_CLOSED: Final = """\
SELECT datname FROM pg_database WHERE NOT datallowconn AND NOT datistemplate OR datconnlimit = -2 ORDER BY 1"""
_FEATURES: Final = """\
SELECT EXISTS (SELECT FROM pg_available_extensions WHERE name = 'amcheck'), current_setting('data_checksums') = 'on'"""


async def run_amcheck(dsn: str, binaries: Binaries | None, *, install: bool) -> str:
    """Check the tables and indexes of all databases of a running server with pg_amcheck.

    Returns ``passed``, or the reason why the check did not cover every database. ``install`` creates the extension
    amcheck where it is missing. Raises Damaged if pg_amcheck fails.
    """
    if binaries is not None:
        with contextlib.suppress(NotFound):
            return await asyncio.to_thread(_run_pg_amcheck, binaries.program("pg_amcheck"), dsn, install=install)
    return "pg_amcheck is not installed"


def _run_pg_amcheck(program: Path, dsn: str, *, install: bool) -> str:
    """Run the pg_amcheck program, and turn its output into the result or the error of `run_amcheck`.

    The program gets the password in a file that only this user can read, not in its arguments.
    """
    parts = {name: str(value) for name, value in conninfo_to_dict(dsn).items()}
    password = parts.pop("password", "")
    with tempfile.NamedTemporaryFile("w") as passwords:
        escaped = password.replace("\\", "\\\\").replace(":", "\\:")
        passwords.write(f"*:*:*:*:{escaped}\n")
        passwords.flush()
        environment = {"LC_ALL": "C", "PGPASSFILE": passwords.name}
        options = ["--all", "--no-password"]
        if install:
            options.append("--install-missing")
        where = [f"--maintenance-db={parts.get('dbname', 'postgres')}"]
        for flag, name in (("--host", "host"), ("--port", "port"), ("--username", "user")):
            if name in parts:
                where.append(f"{flag}={parts[name]}")
        result = subprocess.run(
            [program, *options, *where], env=environment, capture_output=True, text=True, check=False, cwd="/"
        )
    output = (result.stdout + result.stderr).strip().splitlines()
    shown = "; ".join(output[:_CHECK_LINES_KEPT])
    if result.returncode == _FOUND_DAMAGE:
        raise Damaged(f"pg_amcheck found damage: {shown}", hint="recover from an earlier snapshot, and compare")
    skips_all = any("no relations to check" in line for line in output)
    if skips_all or (result.returncode == 0 and any("skipping database" in line for line in output)):
        return "not every database has the extension amcheck"
    if result.returncode != 0:  # damage can also end the server, so this does not count as a skipped check
        raise Damaged(f"pg_amcheck did not finish: {shown}", hint="see the server's log")
    return "passed"


class _Findings:
    def __init__(self) -> None:
        self.tables: list[TableResult] = []
        self.keys: list[ForeignKeyResult] = []
        self.unlogged: list[str] = []
        self.unreadable: list[str] = []
        self.unchecked_keys: list[str] = []


async def check_integrity(copy: DrillCopy, progress: Progress) -> IntegrityResult:
    """A damaged table gives a failed check, and the others are still read."""
    found = _Findings()
    for database in copy.databases:
        async with copy.session(database) as connection:
            await _read_tables(connection, database, found, progress)
            await _check_keys(connection, database, found, progress)
    ((has_amcheck, has_checksums),) = await copy.rows(_FEATURES)
    progress.step("amcheck", "checking indexes and rows with amcheck")
    amcheck = await _amcheck(copy) if has_amcheck else DrillCheck("amcheck", None, "the extension is not installed")
    pages = _page_checksums(found, amcheck, enabled=has_checksums)
    checks = (_row_counts(found, copy.databases), _table_checksums(found), pages, amcheck, *_foreign_keys(found))
    if closed := [name for (name,) in await copy.rows(_CLOSED)]:
        checks += (DrillCheck("Databases that accept no connections", None, f"not checked: {some(closed)}"),)
    return IntegrityResult(checks, tuple(found.tables), tuple(found.keys))


async def _read_tables(connection: Connection, database: str, found: _Findings, progress: Progress) -> None:
    tables = await rows_of(connection, _TABLES)
    if tables:
        progress.step("tables", f"reading the tables of {database}", total=len(tables), unit="tables")
    for table, unlogged in tables:
        found.unlogged += [f"{table} in {database}"] * unlogged
        try:
            found.tables.append(await _read_table(connection, database, table))
        except psycopg.Error as error:
            if connection.closed:
                raise
            found.unreadable.append(f"cannot read {table} in {database}: {first_line(error)}")
        progress.advance(1)


async def _read_table(connection: Connection, database: str, table: str) -> TableResult:
    try:
        ((rows, total),) = await rows_of(connection, _CHECKSUM.format(table))
    except psycopg.errors.ProgramLimitExceeded:  # the text of a row would be larger than 1 GB
        ((rows,),) = await rows_of(connection, f"SELECT count(*) FROM ONLY {table}")  # noqa: S608 - it is quoted
        return TableResult(database, table, rows, "")
    return TableResult(database, table, rows, f"{int(total) % 2**64:016x}")


async def _check_keys(connection: Connection, database: str, found: _Findings, progress: Progress) -> None:
    keys = await rows_of(connection, _FOREIGN_KEYS)
    if keys:
        progress.step("foreign-keys", f"checking the foreign keys of {database}", total=len(keys), unit="keys")
    for table, name, parent, validated, query in keys:
        try:
            ((orphans,),) = await rows_of(connection, query)
            found.keys.append(ForeignKeyResult(database, table, name, parent, orphans, validated))
        except psycopg.Error as error:
            if connection.closed:
                raise
            found.unchecked_keys.append(f"cannot check {name} of {table} in {database}: {first_line(error)}")
        progress.advance(1)


async def _amcheck(copy: DrillCopy) -> DrillCheck:
    try:
        answer = await run_amcheck(copy.conninfo(copy.superuser), copy.server.binaries, install=True)
    except Damaged as error:
        return DrillCheck("amcheck", passed=False, detail=error.message)
    if answer != "passed":
        return DrillCheck("amcheck", None, answer)
    return DrillCheck(
        "amcheck",
        passed=True,
        detail="the tables, the catalogs and the B-tree indexes are consistent in "
        "themselves; other indexes were not checked, and no index was compared with its table",
    )


def _row_counts(found: _Findings, databases: Sequence[str]) -> DrillCheck:
    if found.unreadable:
        return DrillCheck("Row counts", passed=False, detail=some(found.unreadable))
    detail = (
        f"rows: {sum(each.rows for each in found.tables):,}; tables: {len(found.tables):,}; databases: {len(databases)}"
    )
    if found.unlogged:
        detail += f"; unlogged tables, which are empty after every recovery: {some(found.unlogged)}"
    return DrillCheck("Row counts", passed=True, detail=detail)


def _table_checksums(found: _Findings) -> DrillCheck:
    if found.unreadable:
        return DrillCheck("Table checksums", passed=False, detail="not every table is readable")
    if not found.tables:
        return DrillCheck("Table checksums", None, "no database has a table")
    if missing := [f"a row of {each.table} is too large" for each in found.tables if not each.checksum]:
        return DrillCheck("Table checksums", None, some(missing))
    return DrillCheck("Table checksums", passed=True, detail="every value of every table was read")


def _page_checksums(found: _Findings, amcheck: DrillCheck, *, enabled: bool) -> DrillCheck:
    if not enabled:
        return DrillCheck("Page checksums", None, "the server has no data checksums; pg_checksums --enable adds them")
    if found.unreadable or amcheck.passed is False:
        return DrillCheck("Page checksums", None, "not every page was read")
    return DrillCheck("Page checksums", passed=True, detail="every page that was read has the right checksum")


def _foreign_keys(found: _Findings) -> list[DrillCheck]:
    """A key that is NOT VALID does not promise anything for older rows, so its orphans do not fail the drill."""

    def orphans(*, validated: bool) -> list[str]:
        broken = (each for each in found.keys if each.orphans and each.validated == validated)
        return [
            f"{each.name} of {each.table} in {each.database} has rows without a parent: {each.orphans:,}"
            for each in broken
        ]

    problems, tolerated = orphans(validated=True) + found.unchecked_keys, orphans(validated=False)
    fine = f"checked: {len(found.keys):,}; no {'validated key has a ' if tolerated else ''}row without a parent"
    checks = [DrillCheck("Foreign keys", not problems, some(problems) or (fine if found.keys else "no table has one"))]
    return checks + ([DrillCheck("Foreign keys that are NOT VALID", None, some(tolerated))] if tolerated else [])


def some(problems: Sequence[str]) -> str:
    more = f"; and {len(problems) - _NAMED} more" if len(problems) > _NAMED else ""
    return "; ".join(problems[:_NAMED]) + more
