"""Lets a superuser's session run a reference query with only the rights of another role.

The query can reach the application's views and functions. SET ROLE would not confine those, because they can reset it.
PostgreSQL forbids that within a SECURITY DEFINER function, so the query is parsed and run only in a temporary one.
Each transaction is rolled back, with its function, its grants and all that the application's code has set.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass
from typing import Final

from psycopg import pq, sql

from threefold.kernel.errors import Unavailable
from threefold.protect.files.rows.references import Connection, query_errors, read_only

# The session's search_path is the application's, so each name in a call has its schema.
_COLUMNS: Final = "pg_temp.threefold_columns"
_ROWS: Final = "pg_temp.threefold_rows"
_CURSOR: Final = "threefold_columns"


@dataclass(frozen=True, slots=True)
class QueryFence:
    """Runs queries of the set ``name`` as ``role``, which may read the whole of ``tables`` during each query.

    The role's own rights on single columns do not cover xmin. ``connection`` must not prepare statements, because the
    application's code could replace them.
    """

    connection: Connection
    name: str
    role: str
    tables: Sequence[tuple[str, str]]

    async def columns(self, query: str, timeout_ms: int) -> list[tuple[str, int]]:
        """Return the name and the type's OID of each column of a query. Raises BadInput, Unavailable."""
        function = f"{_COLUMNS}(refcursor, text)"
        body = "DECLARE named ALIAS FOR $1; BEGIN OPEN named FOR EXECUTE $2; END"
        async with self._function(function, "void LANGUAGE plpgsql", body, timeout_ms):
            await self.connection.execute(f"SELECT {_COLUMNS}(%s, %s)", [_CURSOR, query])
            found = self.connection.pgconn.describe_portal(_CURSOR.encode())  # this runs nothing of the query
            if found.status != pq.ExecStatus.COMMAND_OK:
                raise Unavailable("the server does not describe the query")
            return [((found.fname(n) or b"").decode(errors="replace"), found.ftype(n)) for n in range(found.nfields)]

    @asynccontextmanager
    async def around(self, rows: str, timeout_ms: int) -> AsyncIterator[str]:
        """Open a read-only transaction, and yield a query that returns the rows of a `normalised` one."""
        result = "TABLE (path bytea, size bigint, algorithm int, checksum bytea) LANGUAGE sql"
        async with self._function(f"{_ROWS}()", result, rows, timeout_ms):
            yield f"SELECT (r).* FROM (SELECT {_ROWS}() AS r) f"  # noqa: S608 - in FROM, it would compute all rows first

    @asynccontextmanager
    async def _function(self, signature: str, result: str, body: str, timeout_ms: int) -> AsyncIterator[None]:
        """Open a transaction in which the role owns this function, and which is then read-only."""
        connection, role = self.connection, sql.Identifier(self.role)
        grant = sql.SQL("GRANT USAGE ON SCHEMA {0} TO {2}; GRANT SELECT ON {0}.{1} TO {2};")
        grants = [grant.format(sql.Identifier(schema), sql.Identifier(table), role) for schema, table in self.tables]
        create = sql.SQL(
            f"SET LOCAL jit = off; SET LOCAL statement_timeout = {timeout_ms}; SET LOCAL check_function_bodies = off;"
            "SET LOCAL search_path = pg_catalog; {grants}"
            f"CREATE FUNCTION {signature} RETURNS {result} SECURITY DEFINER AS {{body}};"
            f"ALTER FUNCTION {signature} OWNER TO {{role}}"
        )
        with query_errors(self.name):
            async with connection.transaction(force_rollback=True):
                (path,) = await (await connection.execute("SHOW search_path")).fetchone() or ("",)
                await connection.execute(create.format(grants=sql.Composed(grants), body=body, role=role))
                await connection.execute("SELECT pg_catalog.set_config('search_path', %s, true)", [path])
                async with read_only(connection, self.name):
                    yield
