"""Finds the unlogged tables of all databases. PostgreSQL writes no WAL for them, so a recovery lacks their rows."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from dataclasses import replace
from typing import Final

from threefold.health.checks.context import Context
from threefold.kernel.errors import ThreefoldError
from threefold.kernel.output.finding import Finding, Severity, Trait
from threefold.postgres.login_refusal import is_refusal
from threefold.postgres.sql import read_only_session
from threefold.protect.applications.acceptance import accept_hint, accepts
from threefold.protect.applications.unlogged_table import TABLES, UnloggedTable, id_of_database

_MAX_NAMED: Final = 3
DATABASES: Final = """
SELECT datname, has_database_privilege(oid, 'CONNECT') AS is_open FROM pg_database
 WHERE datallowconn AND NOT datistemplate ORDER BY 1
"""


async def check_databases(context: Context) -> list[Finding]:
    """Look into each database with a short session, and return the findings about its unlogged tables."""
    dsn = context.primary().dsn
    found = []
    # The alert needs two looks: an import often has such a table for a short time.
    delay_s = 1.5 * context.settings.alerts.refresh.total_seconds()
    async with read_only_session(dsn, timeout_s=context.timeout_s) as sql:
        databases = {row["datname"]: row["is_open"] for row in await sql.rows(DATABASES)}
    for database, is_open in databases.items():
        unknown = Finding(
            id_of_database(database), Severity.UNKNOWN, ""
        )  # the check `applications` reports a closed one
        if not is_open:
            found.append(unknown)
            continue
        try:
            async with read_only_session(dsn, dbname=database, timeout_s=context.timeout_s) as sql:
                tables = sorted(row["name"] for row in await sql.rows(TABLES))
        except ThreefoldError as error:
            is_expected = is_refusal(error) or accepts(context.accepted(), unknown)
            found.append(unknown if is_expected else replace(unknown, cause=f"database {database}: {error.message}"))
        else:
            found += of_tables(database, tables, context.accepted(), delay_s)
    return found


def of_tables(database: str, tables: Sequence[str], accepted: Collection[str], delay_s: float = 0.0) -> list[Finding]:
    """Return a finding for each table, so that accepting one hides no later one. Many new tables share a finding."""

    def finding(name: str, cause: str, repair: str) -> Finding:
        remedy = f"{repair}; or, if the rows may be lost, {accept_hint(name)}"
        consequence = "the rows are missing after a recovery"
        return Finding(
            name,
            Severity.WARNING,
            cause,
            remedy=remedy,
            consequence=consequence,
            subject="unlogged tables",
            min_delay_s=delay_s,
            traits=(Trait.NAMES_ACCEPT,),
        )

    single = {
        each: finding(
            UnloggedTable(database, each).id,
            f"table {each} in database {database} is unlogged",
            f"ALTER TABLE {each} SET LOGGED",
        )
        for each in tables
    }
    new = [table for table, each in single.items() if not accepts(accepted, each)]
    known = [each for each in single.values() if accepts(accepted, each)][:_MAX_NAMED]
    if len(new) <= _MAX_NAMED:
        return [*(single[table] for table in new), *known]
    cause = f"{len(new)} tables in database {database} are unlogged ({', '.join(new[:_MAX_NAMED])}, ...)"
    repair = f"ALTER TABLE {new[0]} SET LOGGED, and likewise the others, which psql's \\dt+ *.* shows as unlogged"
    return [finding(id_of_database(database), cause, repair), *known]
