"""Deals with a replication slot that cannot be used, because it is invalidated or still occupied.

**Invalidated.** Such a slot keeps no WAL and cannot be used again. The replication protocol does not report this, since
an invalidated slot may still have a restart LSN. The view pg_replication_slots does (PostgreSQL documentation;
``invalidation_reason`` exists since version 17).

**Occupied.** When a DRaaS server is suspended or its machine fails, the primary does not notice that the connection is
dead. The slot stays in use until wal_sender_timeout (60 s by default), and every commit waits. The DRaaS server that
has ended the earlier one's epoch therefore terminates the connection. A role may terminate its own sessions without
further permissions (PostgreSQL documentation, pg_terminate_backend).
"""

from __future__ import annotations

from threefold.kernel.errors import ThreefoldError
from threefold.postgres.sql import read_only_session

_STATE = """
SELECT wal_status, to_jsonb(s) ->> 'invalidation_reason' AS reason
FROM pg_replication_slots s
WHERE slot_name = %s
"""

_TERMINATE = """
SELECT pg_terminate_backend(active_pid)
FROM pg_replication_slots
WHERE slot_name = %s AND active_pid IS NOT NULL
"""


async def invalidated(dsn: str, slot: str) -> str | None:
    """Ask the server why it has invalidated the replication slot, and return the reason.

    Returns "" for a valid or missing slot, and None if the server did not answer the query.
    """
    try:
        async with read_only_session(dsn, application_name="threefold slot", timeout_s=10) as link:
            rows = await link.rows(_STATE, slot)
    except ThreefoldError:
        return None
    return reason_of(rows[0]["wal_status"], rows[0]["reason"]) if rows else ""


async def is_running_out(dsn: str, slot: str) -> bool:
    """Return whether the slot exceeds the server's WAL limit, so that the next checkpoint may invalidate it.

    The result is also True for a slot that has already lost its WAL, and False if the server does not answer.
    """
    try:
        async with read_only_session(dsn, application_name="threefold slot", timeout_s=10) as link:
            rows = await link.rows(_STATE, slot)
    except ThreefoldError:
        return False
    return any(row["wal_status"] in {"unreserved", "lost"} for row in rows)


def reason_of(wal_status: str | None, invalidation_reason: str | None) -> str:
    """Return why a slot was invalidated, from its columns in pg_replication_slots, or "" if it keeps its WAL."""
    if invalidation_reason:
        return invalidation_reason
    return "wal_removed" if wal_status == "lost" else ""


async def end_stream(dsn: str, slot: str) -> bool:
    """Terminate the connection that streams from ``slot``, and return whether there was one.

    Raises BadInput, Refused or Unavailable if the query fails.
    """
    async with read_only_session(dsn, application_name="threefold take-over", timeout_s=5) as link:
        return bool(await link.rows(_TERMINATE, slot))
