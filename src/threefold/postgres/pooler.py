"""Recognises a connection pooler between Threefold and PostgreSQL.

PgBouncer, PgCat and Odyssey announce a process id of their own making to each client, for its cancel requests. A
failed login is recognised by messages that PostgreSQL does not have (login_refusal.py). Only some poolers pass
replication connections on: PgBouncer does since 1.23.
"""

from __future__ import annotations

from typing import Any, Final

import psycopg
from psycopg.rows import tuple_row

HINT: Final = "in system.dsn, name the host and port of PostgreSQL itself, not those of a connection pooler"


async def is_pooled(connection: psycopg.AsyncConnection[Any]) -> bool:
    """Return whether the connection goes through a pooler, by comparing the announced process id with the real one.

    Such a session may be shared with other clients, so its settings must not be changed.
    """
    cursor = await connection.cursor(row_factory=tuple_row).execute("SELECT pg_catalog.pg_backend_pid()")
    return await cursor.fetchone() != (connection.info.backend_pid,)
