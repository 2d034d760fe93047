"""Finds the database in which our role may read the rules of pg_hba.conf.

The rules belong to the server, but the right to read them is granted in one database. That should be ``postgres``:
pg_dump includes the grant, and only a superuser can restore it. Earlier builds gave it in the application's database.
"""

from __future__ import annotations

from typing import Final

from threefold.kernel.errors import ThreefoldError
from threefold.postgres import maintenance
from threefold.postgres.login_refusal import is_refusal
from threefold.postgres.sql import read_only_session

_READS_RULES: Final = """
SELECT current_database() AS name
WHERE has_table_privilege('pg_hba_file_rules', 'SELECT') AND has_function_privilege('pg_hba_file_rules()', 'EXECUTE')
"""
# The databases with such a grant. ``own``: it names our role itself, and not one of its groups.
_GRANTED_IN: Final = """
SELECT datname AS name, bool_or(pg_get_userbyid(refobjid) = current_user) AS own
FROM pg_shdepend JOIN pg_database d ON d.oid = dbid
WHERE classid = 'pg_proc'::regclass AND objid = 'pg_hba_file_rules()'::regprocedure AND deptype = 'a'
  AND datallowconn AND pg_has_role(refobjid, 'USAGE')
GROUP BY 1 ORDER BY 1
"""
_IS_OPEN: Final = """
SELECT 1 FROM pg_database
WHERE datname = %s AND datallowconn AND datconnlimit <> 0 AND has_database_privilege(oid, 'CONNECT')
"""


async def rules_database(dsn: str, application_name: str) -> str | None:
    """Return a database in which the role of ``dsn`` can read the rules, or None. Raises ThreefoldError."""
    async with read_only_session(dsn, application_name=application_name) as sql:
        if here := await sql.rows(_READS_RULES):
            return str(here[0]["name"])
        granted = await sql.rows(_GRANTED_IN)
    for database in granted:
        if await admits(dsn, database["name"], application_name):
            async with read_only_session(dsn, dbname=database["name"], application_name=application_name) as sql:
                if await sql.rows(_READS_RULES):
                    return str(database["name"])
    return None


async def admits(dsn: str, database: str, application_name: str) -> bool:
    """Try whether the role of ``dsn`` can log in to ``database``. Raises ThreefoldError if that is unknown."""
    async with read_only_session(dsn, application_name=application_name) as sql:
        if not await sql.rows(_IS_OPEN, database):
            return False
    try:
        async with read_only_session(dsn, dbname=database, application_name=application_name):
            return True
    except ThreefoldError as error:
        if is_refusal(error):
            return False
        raise


async def misplaced_grants(dsn: str, application_name: str) -> tuple[str, ...]:
    """List the databases whose grant to our role could be in ``postgres`` instead. Raises ThreefoldError."""
    async with read_only_session(dsn, application_name=application_name) as sql:
        granted = await sql.rows(_GRANTED_IN)
    others = tuple(row["name"] for row in granted if row["own"] and row["name"] != maintenance.DATABASE)
    return others if others and await admits(dsn, maintenance.DATABASE, application_name) else ()
