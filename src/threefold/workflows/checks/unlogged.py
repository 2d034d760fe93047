"""Finds the unlogged tables of all databases. PostgreSQL writes no WAL for them, so a recovery lacks their rows."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from typing import Final

from threefold.engine.health.acceptance import accept_hint, accepts
from threefold.kernel.errors import ThreefoldError
from threefold.kernel.finding import Finding, Severity
from threefold.postgres.server_errors import is_refusal
from threefold.postgres.sql import read_only_session
from threefold.workflows.checks.context import Context

KIND: Final = "unlogged-tables"
_MAX_NAMED: Final = 3
_DATABASES: Final = """
SELECT datname FROM pg_database WHERE datallowconn AND NOT datistemplate AND has_database_privilege(oid, 'CONNECT')
 ORDER BY 1
"""
_TABLES: Final = (
    "SELECT oid::regclass::text AS name FROM pg_class WHERE relpersistence = 'u' AND relkind = 'r' ORDER BY 1"
)


async def check_databases(context: Context) -> list[Finding]:
    """Look into each database with a short session, and return the findings about its unlogged tables."""
    dsn, found = context.primary().dsn, []
    # The alert needs two looks: an import often has such a table for a short time.
    delay_s = 1.5 * context.settings.alerts.refresh.total_seconds()
    async with read_only_session(dsn, timeout_s=context.timeout_s) as sql:
        databases = [row["datname"] for row in await sql.rows(_DATABASES)]
    for database in databases:
        try:
            async with read_only_session(dsn, dbname=database, timeout_s=context.timeout_s) as sql:
                tables = [row["name"] for row in await sql.rows(_TABLES)]
        except ThreefoldError as error:
            if is_refusal(error):  # the check `applications` reports a closed database
                continue
            unknown = Finding(f"{KIND}/{database}", Severity.UNKNOWN, f"database {database}: {error.message}")
            found += [] if accepts(context.accepted(), unknown) else [unknown]
        else:
            found += of_tables(database, tables, context.accepted(), delay_s)
    return found


def of_tables(database: str, tables: Sequence[str], accepted: Collection[str], delay_s: float = 0.0) -> list[Finding]:
    """Return a finding for each table, so that accepting one hides no later one. Many new tables share a finding."""

    def finding(name: str, cause: str, example: str) -> Finding:
        remedy = f"ALTER TABLE {example} SET LOGGED; or, if the rows may be lost, {accept_hint(name)}"
        consequence = "the rows are missing after a recovery"
        return Finding(name, Severity.WARNING, cause, remedy, consequence, "unlogged tables", min_delay_s=delay_s)

    single = {
        each: finding(f"{KIND}/{database}/{each}", f"table {each} in database {database} is unlogged", each)
        for each in tables
    }
    new = [table for table, each in single.items() if not accepts(accepted, each)]
    known = [each for each in single.values() if accepts(accepted, each)][:_MAX_NAMED]
    if len(new) <= _MAX_NAMED:
        return [*(single[table] for table in new), *known]
    cause = f"{len(new)} tables in database {database} are unlogged ({', '.join(new[:_MAX_NAMED])}, ...)"
    return [finding(f"{KIND}/{database}", cause, new[0]), *known]
