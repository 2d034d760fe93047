"""Finds the rights that the role lacks for queries: those for the files of rows, and those that feed a desk.

The role gets SELECT on exactly the columns that the queries read. It can read them through a base backup anyway. Such a
right does not keep a migration from changing or dropping a column, as a view or a function would.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from textwrap import shorten
from typing import Any, Final

import psycopg

from threefold.kernel.output.sql_text import identifier
from threefold.protect.applications.known_applications import Application, presets

_Connection = psycopg.Connection[dict[str, Any]]

_SCHEMA: Final = """
SELECT nspname FROM pg_class JOIN pg_namespace n ON n.oid = relnamespace
WHERE relkind IN ('r', 'p') AND relname = ANY(%(tables)s)
GROUP BY 1 HAVING count(*) = cardinality(%(tables)s::text[]) ORDER BY nspname <> 'public', 1 LIMIT 1
"""
_READ: Final = """
SELECT nspname, relname, has_schema_privilege(%(role)s, n.oid, 'USAGE') AS usable,
       count(attname) = 0 AND NOT has_any_column_privilege(%(role)s, c.oid, 'SELECT') AS lacks_table,
       array_agg(attname::text ORDER BY attnum)
           FILTER (WHERE NOT has_column_privilege(%(role)s, c.oid, attnum, 'SELECT')) AS lacks_columns
FROM pg_rewrite r
JOIN pg_depend d ON (classid, objid, refclassid) = ('pg_rewrite'::regclass, r.oid, 'pg_class'::regclass)
JOIN pg_class c ON c.oid = refobjid AND c.oid <> ev_class
JOIN pg_namespace n ON n.oid = relnamespace AND nspname NOT IN ('pg_catalog', 'information_schema')
LEFT JOIN pg_attribute ON (attrelid, attnum) = (c.oid, refobjsubid)
WHERE ev_class = 'pg_temp.threefold_query'::regclass
GROUP BY n.oid, c.oid, nspname, relname ORDER BY 1, 2
"""
_CONNECT: Final = (
    "SELECT current_database() AS name WHERE NOT has_database_privilege(%s, current_database(), 'CONNECT')"
)


def lacking_grants(connection: _Connection, role: str, references: Iterable[str]) -> list[str]:
    """List the statements for these queries, and for those of the database's application. Blocks.

    ``connection`` is a superuser's, to that database. A database without a query needs no right. A query that fails
    gives an SQL comment with the reason, and the other queries still get their rights. Raises psycopg.Error.
    """
    if not (queries := [*references, *_elsewhere(connection)]):
        return []
    rights = [f"CONNECT ON DATABASE {identifier(row['name'])}" for row in connection.execute(_CONNECT, [role])]
    failures = []
    for query in queries:
        try:
            rights += [right for table in _tables_of(connection, role, query) for right in _rights(table)]
        except psycopg.Error as error:
            if connection.broken:
                raise
            reason = error.diag.message_primary or str(error)
            failures.append(
                " ".join(f"-- no rights for the query `{shorten(query, 80)}`, which fails: {reason}".split())
            )
    return [*(f"GRANT {each} TO {identifier(role)};" for each in dict.fromkeys(rights)), *failures]


def _elsewhere(connection: _Connection) -> Iterator[str]:
    for preset in presets().values():
        if found := connection.execute(_SCHEMA, {"tables": list(preset.tables)}).fetchone():
            files = Application(preset, connection.info.dbname, found["nspname"]).files
            yield from (each.elsewhere for each in files if each.elsewhere)


def _tables_of(connection: _Connection, role: str, query: str) -> list[dict[str, Any]]:
    """Ask what a query reads, without running it as a superuser: a view that is rolled back depends on that."""
    view = f"CREATE TEMPORARY VIEW threefold_query AS SELECT FROM (\n{query.strip().rstrip('; ')}\n) q"
    encoding = connection.info.encoding.replace("ascii", "utf-8")  # SQL_ASCII takes any bytes
    with connection.transaction(force_rollback=True):
        connection.execute("SET LOCAL lock_timeout = '2s'; SET LOCAL search_path TO DEFAULT")
        connection.execute(view.encode(encoding), binary=True)  # the extended protocol accepts only one statement
        connection.execute("SET LOCAL search_path = pg_catalog")
        return connection.execute(_READ, {"role": role}).fetchall()


def _rights(table: dict[str, Any]) -> Iterator[str]:
    schema = identifier(table["nspname"])
    if not table["usable"]:
        yield f"USAGE ON SCHEMA {schema}"
    if columns := table["lacks_columns"]:
        yield f"SELECT ({', '.join(map(identifier, columns))}) ON {schema}.{identifier(table['relname'])}"
    elif table["lacks_table"]:
        yield f"SELECT ON {schema}.{identifier(table['relname'])}"
