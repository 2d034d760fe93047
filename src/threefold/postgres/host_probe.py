"""Asks one host for its role, cluster and timeline.

A server whose sessions are used up still accepts replication connections, and commits wait for ours. So a host that
refuses a session is asked over a replication connection.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import Any, Final

import psycopg
from psycopg import pq

from threefold.kernel.errors import ThreefoldError, Unavailable
from threefold.postgres import maintenance, server_errors
from threefold.postgres.conninfo import checked_conninfo
from threefold.postgres.direct_query import result_of
from threefold.postgres.dns import with_addresses
from threefold.postgres.host_choice import Host, HostState, Role

_APPLICATION: Final = "threefold hosts"
# After a promotion, the control file has the old timeline until the next checkpoint. The name of the WAL file is new.
_QUERY: Final = f"""
SELECT pg_catalog.pg_is_in_recovery(), (pg_catalog.pg_control_system()).system_identifier,
       CASE WHEN pg_catalog.pg_is_in_recovery()
            THEN pg_catalog.to_hex(greatest((pg_catalog.pg_control_checkpoint()).timeline_id,
                                            (pg_catalog.pg_control_recovery()).min_recovery_end_timeline))
            ELSE pg_catalog.left(pg_catalog.pg_walfile_name(pg_catalog.pg_current_wal_lsn()), 8) END,
       extract(epoch FROM pg_catalog.pg_postmaster_start_time()), {maintenance.IN_THE_WAY}
"""  # noqa: S608 - only constants


class HostProbe:
    """Asks one host for its state, over a session that is opened on first use and again after an error."""

    def __init__(self, host: Host) -> None:
        """Remember the PostgreSQL host to ask, without connecting to it yet."""
        self._host = host
        self._connection: psycopg.AsyncConnection[Any] | None = None

    @property
    def connected(self) -> bool:
        """Return whether the probe has an open session, so that its next question needs no new connection."""
        return self._connection is not None

    async def ask(self, timeout_s: float) -> HostState:
        """Ask the host for its role, cluster and timeline. After an error or a timeout, the role is unknown."""
        try:
            async with asyncio.timeout(timeout_s):
                return await self._ask()
        except TimeoutError:
            error: ThreefoldError = Unavailable(f"no answer within {timeout_s:g} s")
        except ThreefoldError as failure:
            error = failure
        self.close()
        return HostState(self._host, Role.UNKNOWN, error=error)

    def close(self) -> None:
        """Close the session to the host, if one is open. The next question opens a new one."""
        connection, self._connection = self._connection, None
        if connection is not None:
            connection.pgconn.finish()

    async def _ask(self) -> HostState:
        """Query the host's state with SQL, and fall back to a replication connection if that fails.

        Raises ThreefoldError if both fail, or if the attempt to connect has timed out.
        """
        try:
            self._connection = self._connection or await maintenance.connect(await self._conninfo())
            in_recovery, system_id, timeline, started, in_the_way = await _row(self._connection.pgconn, _QUERY)
        except psycopg.Error as error:
            self.close()
            if not isinstance(error, psycopg.errors.ConnectionTimeout):
                with suppress(psycopg.Error):
                    return await self._ask_walsender()
            raise server_errors.of_connection(error) from None
        if not maintenance.may_stay(self._host.dsn, self._connection, in_the_way=in_the_way == "t"):
            self.close()
        role = Role.REPLICA if in_recovery == "t" else Role.WRITABLE
        return HostState(self._host, role, int(system_id) % 2**64, int(timeline, 16), started)

    async def _ask_walsender(self) -> HostState:
        """Query the host's state over a temporary replication connection, for a host that refuses a normal session."""
        conninfo = await self._conninfo(replication="true")
        self._connection = await psycopg.AsyncConnection.connect(conninfo, autocommit=True)
        try:
            (standby,) = await _row(self._connection.pgconn, "SHOW in_hot_standby")
            system_id, timeline, *_ = await _row(self._connection.pgconn, "IDENTIFY_SYSTEM")
        finally:
            self.close()
        return HostState(self._host, Role.WRITABLE if standby == "off" else Role.REPLICA, int(system_id), int(timeline))

    async def _conninfo(self, **more: str) -> str:
        """Return the host's connection string, with the additional connection parameters ``more``."""
        return await with_addresses(checked_conninfo(self._host.dsn, application_name=_APPLICATION, **more))


async def _row(pg: pq.abc.PGconn, query: str) -> list[str]:
    """Return the first row of a query as text, with "" for NULL. Raises psycopg.OperationalError if it fails."""
    result = await result_of(pg, query)
    if result.status != pq.ExecStatus.TUPLES_OK:
        raise psycopg.OperationalError(result.get_error_message())
    return [(result.get_value(0, column) or b"").decode() for column in range(result.nfields)]
