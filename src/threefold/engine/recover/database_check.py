"""Verifies a recovered database by reading every table, and with PostgreSQL's pg_amcheck.

Counting all rows reads every page of every table, which detects pages with a wrong checksum. ``pg_amcheck`` checks the
structure of indexes and rows. It needs the extension ``amcheck`` in a database and is skipped without it. Installing
the extension changes the database, so this is done only in the temporary copy of a recovery drill.

The role has to bypass row-level security, as a superuser does. Otherwise the counts would be too low without an error.
"""

from __future__ import annotations

import asyncio
import contextlib
import subprocess
import tempfile
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Final

import psycopg
from psycopg import sql
from psycopg.conninfo import conninfo_to_dict, make_conninfo

from threefold.kernel.errors import BadInput, Damaged, NotFound, Unavailable
from threefold.kernel.words import first_line
from threefold.postgres.binaries import Binaries

_CHECK_LINES_KEPT: Final = 20
_DATABASES: Final = "SELECT datname FROM pg_database WHERE datallowconn ORDER BY 1"
_TABLES: Final = """\
SELECT n.nspname, c.relname FROM pg_class c JOIN pg_namespace n ON n.oid = c.relnamespace
WHERE c.relkind IN ('r', 'm') AND c.relispopulated AND c.relpersistence = 'p' AND n.nspname !~ '^pg_temp'
  AND (n.nspname <> 'information_schema') ORDER BY 1, 2"""


@dataclass(frozen=True, slots=True)
class VerificationResult:
    """``rows``: database → schema.table → number of rows, system catalogs included."""

    rows: Mapping[str, Mapping[str, int]]
    amcheck: str  # ``passed``, or the reason why it did not run


async def verify_recovered(
    dsn: str, binaries: Binaries | None = None, *, install_amcheck: bool = False
) -> VerificationResult:
    """Read all databases. Raises Damaged, with the table's name, for unreadable or inconsistent data."""
    rows: dict[str, dict[str, int]] = {}
    for database in await _databases(dsn):
        rows[database] = await _count(make_conninfo(dsn, dbname=database), database)
    return VerificationResult(rows, await run_amcheck(dsn, binaries, install=install_amcheck))


async def run_amcheck(dsn: str, binaries: Binaries | None, *, install: bool) -> str:
    """Returns ``passed``, or the reason why pg_amcheck did not run. Raises Damaged."""
    if binaries is not None:
        with contextlib.suppress(NotFound):
            return await asyncio.to_thread(_amcheck, binaries.program("pg_amcheck"), dsn, install=install)
    return "pg_amcheck is not installed"


async def _databases(dsn: str) -> list[str]:
    try:
        async with await psycopg.AsyncConnection.connect(dsn, autocommit=True) as connection:
            cursor = await connection.execute(
                "SELECT rolsuper OR rolbypassrls FROM pg_roles WHERE rolname = current_user"
            )
            if await cursor.fetchone() != (True,):
                raise BadInput(
                    "this role cannot see all rows of tables with row-level security",
                    hint="verify as a superuser, or as a role with BYPASSRLS",
                )
            return [str(name) for (name,) in await (await connection.execute(_DATABASES)).fetchall()]
    except psycopg.Error as error:
        raise Unavailable(f"cannot query the recovered server: {first_line(error)}") from None


async def _count(dsn: str, database: str) -> dict[str, int]:
    rows: dict[str, int] = {}
    table = "its tables"
    try:
        async with await psycopg.AsyncConnection.connect(dsn, autocommit=True) as connection:
            await connection.execute("SET statement_timeout = 0")
            for schema, name in await (await connection.execute(_TABLES)).fetchall():
                table = f"{schema}.{name}"
                query = sql.SQL("SELECT count(*) FROM {}").format(sql.Identifier(schema, name))
                found = await (await connection.execute(query)).fetchone()
                rows[table] = int(found[0]) if found else 0
    except psycopg.Error as error:
        raise Damaged(
            f"cannot read {table} in database {database}: {first_line(error)}",
            hint="recover from an earlier snapshot, and compare",
        ) from None
    return rows


def _amcheck(program: Path, dsn: str, *, install: bool) -> str:
    """Run pg_amcheck. It gets the password in a file that only this user can read, not in the arguments."""
    parts = {name: str(value) for name, value in conninfo_to_dict(dsn).items()}
    password = parts.pop("password", "")
    with tempfile.NamedTemporaryFile("w") as passwords:
        escaped = password.replace("\\", "\\\\").replace(":", "\\:")
        passwords.write(f"*:*:*:*:{escaped}\n")
        passwords.flush()
        environment = {"LC_ALL": "C", "PGPASSFILE": passwords.name}
        options = ["--all", "--no-password", *(["--install-missing"] if install else [])]
        where = [f"--maintenance-db={parts.get('dbname', 'postgres')}"]
        for flag, name in (("--host", "host"), ("--port", "port"), ("--username", "user")):
            if name in parts:
                where.append(f"{flag}={parts[name]}")
        result = subprocess.run(
            [program, *options, *where], env=environment, capture_output=True, text=True, check=False, cwd="/"
        )
    output = (result.stdout + result.stderr).strip().splitlines()
    if any("skipping database" in line or "no relations to check" in line for line in output):
        return "not every database has the extension amcheck"
    if result.returncode == 0:
        return "passed"
    raise Damaged(
        f"pg_amcheck found damage: {'; '.join(output[:_CHECK_LINES_KEPT])}",
        hint="recover from an earlier snapshot, and compare",
    )
