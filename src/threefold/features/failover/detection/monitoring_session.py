"""A monitoring session with a PostgreSQL server that may stop answering at any time. It must not harm the server.

Queries are never cancelled in the server. Cancelling a commit that waits for replication would make it visible although
it is not replicated, and a cancel request needs one more connection to a server that may have none left. Instead the
caller closes the connection (`MonitoringSession.cut`), and the query in progress ends with an error.

An open connection shows whether the host runs (`MonitoringSession.acknowledged_s`): the remote kernel acknowledges the
keepalives that are sent every second, even while PostgreSQL hangs. New connections do not show this. While a postmaster
hangs, the connections of the CRM fill its accept queue; the kernel then drops further ones silently, as if the host
were down.
"""

from __future__ import annotations

import os
import re
import socket
import struct
import sys
from contextlib import suppress
from dataclasses import dataclass
from typing import Any, Final, LiteralString

import psycopg
from psycopg.pq import TransactionStatus

from threefold.kernel.network.deadline import shut_down
from threefold.kernel.output.words import first_line
from threefold.postgres import maintenance
from threefold.postgres.conninfo import checked_conninfo
from threefold.postgres.login_refusal import read_refusal
from threefold.postgres.text_loader import with_text
from threefold.protect.sites.monitor_report import ServerCondition
from threefold.protect.sites.postgres_probe import FULL, STARTING, PostgresProbe

APPLICATION_NAME: Final = "threefold sentinel"
# From the kernel's struct tcp_info: tcpi_state, and tcpi_last_ack_recv in milliseconds.
_TCP_INFO: Final = struct.Struct("=B7x48xI")
_ESTABLISHED: Final = 1
# A keepalive every second shows that the host's kernel lives. After 12 s without an answer the connection ends.
_KEEPALIVES: Final = {
    "keepalives_idle": "1",
    "keepalives_interval": "1",
    "keepalives_count": "12",
    "tcp_user_timeout": "12000",
}
_WAIT_OF: Final = "SELECT wait_event_type, wait_event FROM pg_stat_activity WHERE pid = %s"
_IDENTITY: Final = "SELECT system_identifier FROM pg_control_system()"
_STATE: Final = (
    "SELECT r, CASE WHEN r THEN (SELECT timeline_id FROM pg_control_checkpoint())"  # noqa: S608 - only constants
    " ELSE ('x' || left(pg_walfile_name(pg_current_wal_lsn()), 8))::bit(32)::int END,"
    f" {maintenance.IN_THE_WAY}"
    " FROM (SELECT pg_is_in_recovery() AS r) AS s"
)
# An empty logical message: a record and a commit in the WAL, without a change to any table (invariant 10).
_WRITE: Final = "SELECT pg_logical_emit_message(true, 'threefold', '')"


@dataclass(frozen=True, slots=True)
class ServerState:
    """What the monitor's query returns: whether the server is a standby, and its timeline."""

    standby: bool
    timeline: int


class SessionFailed(Exception):
    """A monitoring session could not be opened, or broke. ``condition`` and ``detail`` have PostgreSQL's reason."""

    def __init__(self, condition: ServerCondition, detail: str) -> None:
        super().__init__(detail)
        self.condition = condition
        self.detail = detail


class MonitoringSession:
    """One persistent connection over which a monitor queries a PostgreSQL server or makes test commits."""

    def __init__(self, connection: psycopg.AsyncConnection[Any], dsn: str, system_identifier: int | None) -> None:
        """Wrap an open connection to ``dsn``. ``system_identifier`` is that of its server, or None if unknown."""
        self._connection = connection
        self._dsn = dsn
        self.system_identifier = system_identifier
        self.gives_way = False  # the last `state` has found that the session should leave its database

    @classmethod
    async def open(cls, dsn: str, probe: PostgresProbe) -> MonitoringSession:
        """Connect to the server, and read its system identifier if the role may do that.

        Raises SessionFailed if the connection fails. ``probe`` then finds out why the server has refused it.
        """
        conninfo = checked_conninfo(dsn, application_name=APPLICATION_NAME, connect_timeout="60", **_KEEPALIVES)
        try:
            connection = await _connect_with_second_try(conninfo, probe)
        except maintenance.DatabaseLocked as error:  # the server works, so this must not cause a fail-over
            raise SessionFailed(ServerCondition.SHUT_TO_US, str(error)) from None
        session = cls(with_text(connection), dsn, None)
        try:
            rows = await session._rows(_IDENTITY)
        except psycopg.Error:
            rows = []  # the role lacks the permission: the system identifier is not checked
        session.system_identifier = int(rows[0][0]) if rows else None
        return session

    @property
    def pid(self) -> int:
        """Return the process id of the session's backend in the server."""
        return self._connection.info.backend_pid

    async def state(self) -> ServerState:
        """Ask the server whether it is a standby, and for its timeline. Raises SessionFailed if the query fails."""
        try:
            rows = await self._rows(_STATE)
        except (psycopg.Error, OSError) as error:
            raise SessionFailed(ServerCondition.UNKNOWN, first_line(error)) from None
        self.gives_way = maintenance.gives_way(self._dsn, self._connection, in_the_way=rows[0][2])
        return ServerState(bool(rows[0][0]), int(rows[0][1]))

    async def write(self) -> None:
        """Test that the server can commit, with an empty logical message that changes no table.

        Raises psycopg.Error.
        """
        await self._rows(_WRITE)

    async def wait_of(self, pid: int) -> tuple[str, str]:
        """Ask the server what the backend ``pid`` is waiting for, and return the wait event's type and name.

        PostgreSQL shows this only for backends of the same role. Both are "" if it shows none. Raises SessionFailed.
        """
        try:
            rows = await self._rows(_WAIT_OF, pid)
        except (psycopg.Error, OSError) as error:
            raise SessionFailed(ServerCondition.UNKNOWN, first_line(error)) from None
        return (rows[0][0] or "", rows[0][1] or "") if rows else ("", "")

    def acknowledged_s(self) -> float | None:
        """Return the seconds since the server's kernel last acknowledged data, which shows whether its host runs.

        Returns None on a platform other than Linux, for a Unix socket, and for a connection that has ended.
        """
        if sys.platform != "linux":
            return None
        try:
            with socket.socket(fileno=os.dup(self._connection.pgconn.socket)) as line:
                if line.family is socket.AF_UNIX:
                    return None
                info = line.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _TCP_INFO.size)
        except (OSError, psycopg.Error):
            return None
        state, last_ack_received_ms = _TCP_INFO.unpack(info)
        return float(last_ack_received_ms) / 1000 if state == _ESTABLISHED else None

    def cut(self) -> None:
        """Shut the socket down without notifying the server: a query in progress fails immediately."""
        with suppress(psycopg.Error):
            shut_down(self._connection.pgconn.socket)

    async def close(self) -> None:
        """Close the connection, and ignore any error in doing so. A query in progress is cut."""
        if self._connection.info.transaction_status is not TransactionStatus.IDLE:
            self.cut()
        with suppress(psycopg.Error, OSError):
            await self._connection.close()

    async def _rows(self, query: LiteralString, *params: object) -> list[tuple[Any, ...]]:
        """Run a query on the session's connection, and return all of its rows."""
        cursor = await self._connection.execute(query, params or None)
        return await cursor.fetchall()


async def _connect_with_second_try(conninfo: str, probe: PostgresProbe) -> psycopg.AsyncConnection[Any]:
    """Connect like `_connect`, but report a rejected login only if a second one is rejected too.

    A server may finish its start or its shutdown between a refusal and the probe that asks for the reason. That looks
    like a rejected login.
    """
    try:
        return await _connect(conninfo, probe)
    except SessionFailed as error:
        if error.condition is not ServerCondition.SHUT_TO_US:
            raise
    return await _connect(conninfo, probe)


async def _connect(conninfo: str, probe: PostgresProbe) -> psycopg.AsyncConnection[Any]:
    """Connect to the server. Raises DatabaseLocked, or SessionFailed with the reason that ``probe`` finds."""
    try:
        return await maintenance.connect(conninfo, prepare_threshold=None)
    except maintenance.DatabaseLocked:
        raise
    except (psycopg.Error, OSError) as error:
        raise await _no_session(error, probe) from None


async def _no_session(error: Exception, probe: PostgresProbe) -> SessionFailed:
    """Turn a failed connection into a SessionFailed that says why: starting, full, login rejected, or unknown.

    If the server itself has refused, ``probe`` asks it for the SQLSTATE.
    """
    refusal = read_refusal(error) if isinstance(error, psycopg.Error) else None
    answer = refusal.answer if refusal else ""
    # libpq's own errors are those of the network, unless they show that the login had begun.
    if not answer and not re.search(r"FATAL|SCRAM|password|authentication|SSL", str(error)):
        return SessionFailed(ServerCondition.UNKNOWN, "")
    code = await probe.refusal_sqlstate()
    if code == STARTING:
        return SessionFailed(ServerCondition.STARTING, "starting up, shutting down or recovering")
    if code == FULL or (refusal and refusal.is_full):
        return SessionFailed(ServerCondition.FULL, "no connection left")
    return SessionFailed(ServerCondition.SHUT_TO_US, answer or "password or encryption rejected")
