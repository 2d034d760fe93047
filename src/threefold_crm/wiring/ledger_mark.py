"""The mark by which a database remembers on which timeline it has had the whole erasure ledger.

Every recovery begins a new timeline, and so makes the mark invalid. Each system identifier has its own mark. So a dump
or a partial recovery, which has a new identifier, still shows from which system it comes.
"""

from __future__ import annotations

from typing import Final

from threefold_crm.request_context import Connection, Tx

_PREFIX: Final = "erasures-replayed-"
_CURRENT: Final = """
    SELECT %s::text || system_identifier, to_jsonb(left(pg_walfile_name(pg_current_wal_lsn()), 8))
    FROM pg_control_system()
"""
_IS_CURRENT: Final = f"SELECT name FROM edge.settings WHERE (name, value) = ({_CURRENT})"  # noqa: S608
_RENEW: Final = f"""
    INSERT INTO edge.settings (name, value) {_CURRENT}
    ON CONFLICT (name) DO UPDATE SET value = excluded.value, changed_at = now()
"""


async def is_current(connection: Connection) -> bool:
    """Decide whether this primary has had the whole ledger since its last recovery or promotion."""
    cursor = await connection.execute(_IS_CURRENT, [_PREFIX])
    return await cursor.fetchone() is not None


async def is_outdated(connection: Connection) -> bool:
    """Decide whether this database has had the stored ledger, but not since its last recovery or promotion."""
    cursor = await connection.execute("SELECT name FROM edge.settings WHERE starts_with(name, %s)", [_PREFIX])
    return await cursor.fetchone() is not None and not await is_current(connection)


async def renew(tx: Tx) -> None:
    """Set the mark in a transaction of its own. Its loss does no harm, so that commit waits for no store."""
    if not await is_current(tx.connection):
        await tx.connection.execute("SET LOCAL synchronous_commit = local")
        await tx.connection.execute(_RENEW, [_PREFIX])


async def comes_from(connection: Connection, system_identifier: int) -> bool:
    """Decide whether this database was once served on a server with that system identifier."""
    name = f"{_PREFIX}{system_identifier}"
    cursor = await connection.execute("SELECT name FROM edge.settings WHERE name = %s", [name])
    return await cursor.fetchone() is not None
