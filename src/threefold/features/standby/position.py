"""Queries a standby's position over SQL.

The role is that of ``[system] dsn``. It needs LOGIN, and pg_monitor to see the state of the walreceiver.
"""

from __future__ import annotations

import asyncio
from dataclasses import dataclass
from typing import Any, Final

import psycopg

from threefold.features.standby.standby_rules import age
from threefold.kernel.clock import Clock
from threefold.kernel.errors import BadInput, ThreefoldError, Unavailable
from threefold.kernel.lsn import Lsn
from threefold.kernel.network.deadline import deadline
from threefold.postgres import maintenance
from threefold.postgres.server_errors import of_connection, one_line
from threefold.postgres.text_loader import with_text

_TIMEOUT_S: Final = 5.0
_WAITS_FOR_WAL: Final = frozenset({"RecoveryWalStream", "RecoveryRetrieveRetryInterval"})
_POSITION: Final = """
SELECT NOT pg_is_in_recovery(),
       pg_last_wal_receive_lsn()::text,
       CASE WHEN pg_is_in_recovery() THEN pg_last_wal_replay_lsn() ELSE pg_current_wal_lsn() END::text,
       CASE WHEN pg_is_in_recovery() THEN pg_get_wal_replay_pause_state() = 'paused' ELSE false END,
       extract(epoch FROM clock_timestamp() - pg_last_xact_replay_timestamp())::float8,
       (SELECT greatest(c.timeline_id, r.min_recovery_end_timeline)
          FROM pg_control_checkpoint() c, pg_control_recovery() r),
       CASE WHEN pg_is_in_recovery() THEN NULL ELSE pg_walfile_name(pg_current_wal_lsn()) END,
       w.pid IS NOT NULL, w.status, w.received_tli, w.latest_end_lsn::text,
       (SELECT coalesce(wait_event, '') FROM pg_stat_activity WHERE backend_type = 'startup' LIMIT 1)
  FROM (SELECT) once LEFT JOIN pg_stat_wal_receiver w ON true
"""


@dataclass(frozen=True, slots=True)
class StandbyPosition:
    """How far a standby has received and replayed the WAL, and what it is doing.

    - ``received`` is None if it has received nothing since PostgreSQL started.
    - ``replay_age_s`` is the maximum age of the data that it serves, or None if that is unknown.
    - ``primary`` says that it was promoted; ``replayed`` is then its write position.
    - ``paused`` says that it does not replay, because a limit such as max_connections is lower than the primary's, or
      after pg_wal_replay_pause().
    - ``wait_event`` is that of the startup process: "" while it works, and None if it is unknown.
    """

    received: Lsn | None
    replayed: Lsn
    timeline: int
    streaming: bool
    replay_age_s: float | None
    primary: bool = False
    paused: bool = False
    wait_event: str | None = None

    @property
    def waits_for_wal(self) -> bool:
        """Tell whether the standby is idle because it has replayed all the WAL that it has."""
        return self.wait_event in _WAITS_FOR_WAL


class StandbyQueries:
    """A connection to the standby, opened on first use."""

    def __init__(self, conninfo: str, clock: Clock) -> None:
        """Remember the standby's connection string ``conninfo``, without connecting yet."""
        self.conninfo = conninfo
        self._clock = clock
        self._connection: psycopg.AsyncConnection[tuple[Any, ...]] | None = None
        self._caught_up_at: float | None = None

    async def position(self) -> StandbyPosition:
        """Ask the standby how far it has received and replayed the WAL.

        Raises Unavailable while the standby accepts no connections, and BadInput if the role lacks the permission.
        """
        ((*row, wait_event),) = await self.rows(_POSITION)
        primary, received, replayed, paused, last_commit_s_ago, timeline, writing, receives, status, tli, newest = row
        if receives and status is None:
            raise BadInput(
                "the role has no permission to see whether the standby streams",
                hint="on the primary: GRANT pg_monitor TO the role of [system] dsn",
            )
        now = self._clock.monotonic()
        at = Lsn.parse(replayed) if replayed else Lsn(0)
        # The status is "streaming" even before the primary has answered, so its position has to be known too.
        streaming = status == "streaming" and newest is not None
        if primary or (streaming and newest and at >= Lsn.parse(newest)):
            self._caught_up_at = now
        caught_up_ago = None if self._caught_up_at is None else now - self._caught_up_at
        # This compares the primary's clock with the local one. A negative value means that it is ahead, so ignore it.
        commit_ago = None if last_commit_s_ago is None or last_commit_s_ago < 0 else last_commit_s_ago
        return StandbyPosition(
            received=Lsn.parse(received) if received else None,
            replayed=at,
            timeline=int(writing[:8], 16) if writing else max(timeline or 0, tli or 0),
            streaming=streaming,
            replay_age_s=age(caught_up_s_ago=caught_up_ago, last_commit_s_ago=commit_ago),
            primary=primary,
            paused=paused,
            wait_event=wait_event,
        )

    async def receiving(self, *, reconnect: bool) -> bool:
        """Ask the standby whether a walreceiver runs, or may still be started because primary_conninfo is set.

        ``reconnect`` asks on a new connection, which has the newest settings.
        """
        if reconnect:
            await self.close()
        rows = await self.rows(
            "SELECT current_setting('primary_conninfo') <> ''"
            " OR EXISTS (SELECT FROM pg_stat_activity WHERE backend_type = 'walreceiver')"
        )
        return bool(rows[0][0])

    async def rows(self, query: str) -> list[tuple[Any, ...]]:
        """Run a query on the standby with a timeout, and return its rows; connect first if needed.

        Raises Unavailable if the standby does not answer, and BadInput if it refuses the role or the query.
        """
        connection = self._connection
        try:
            if connection is None or connection.closed:
                async with asyncio.timeout(_TIMEOUT_S):
                    connection = await maintenance.connect(self.conninfo)
                self._connection = with_text(connection)
            with deadline(connection.pgconn.socket, _TIMEOUT_S):
                cursor = await connection.execute(query.encode())
                return await cursor.fetchall()
        except psycopg.errors.InsufficientPrivilege as error:
            raise BadInput(
                f"the role has no permission to query the standby: {one_line(str(error))}", hint=_GRANT_HINT
            ) from None
        except psycopg.Error as error:
            await self.close()
            raise _connection_error(error) from None
        except TimeoutError:
            await self.close()
            raise Unavailable(f"the standby did not answer within {_TIMEOUT_S:g} s") from None

    async def close(self) -> None:
        """Close the connection to the standby, if one is open. The next query opens a new one."""
        connection, self._connection = self._connection, None
        if connection is not None:
            await connection.close()


_GRANT_HINT: Final = "on the primary: GRANT pg_monitor TO the role of [system] dsn"


def _connection_error(error: psycopg.Error) -> ThreefoldError:
    """Turn a failed connection into BadInput if the login was rejected, and else into Unavailable."""
    message = one_line(str(error))
    # A query on an open connection has an SQLSTATE, and is no login.
    if error.sqlstate is None and isinstance(of_connection(error), BadInput):
        return BadInput(
            f"the standby rejected the connection: {message}",
            hint="allow the role of [system] dsn to connect from this machine: roles, passwords and pg_hba.conf are "
            "the primary's",
        )
    return Unavailable(f"the standby does not answer: {message}", hint="it is retried; see the standby's log")
