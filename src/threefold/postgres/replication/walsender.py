"""Terminates the walsender of an earlier DRaaS server that still occupies the replication slot.

When a DRaaS server is suspended or its machine fails, the primary does not notice that the connection is dead. The slot
stays in use until wal_sender_timeout (60 s by default), and every commit waits. The DRaaS server that has ended the
earlier one's epoch therefore terminates the connection. A role may terminate its own sessions without further
permissions (PostgreSQL documentation, pg_terminate_backend).
"""

from __future__ import annotations

from threefold.postgres.sql import read_only_session

_TERMINATE = """
SELECT pg_terminate_backend(active_pid)
FROM pg_replication_slots
WHERE slot_name = %s AND active_pid IS NOT NULL
"""


async def end_stream(dsn: str, slot: str) -> bool:
    """Terminate the connection that streams from ``slot``, and return whether there was one.

    Raises BadInput, Refused or Unavailable if the query fails.
    """
    async with read_only_session(dsn, application_name="threefold take-over", timeout_s=5) as link:
        return bool(await link.rows(_TERMINATE, slot))
