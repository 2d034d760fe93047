"""Monitors the database servers: which one accepts writes, which one can serve reads, and how stale its data is.

A protected database has one server at each of two sites; a switchover changes the primary. The monitor queries each
server every second, or more often while none accepts writes, on a dedicated connection: whether it is in recovery, its
timeline and its WAL position.

If two servers claim to accept writes, the one on the higher timeline is the primary. Each switchover starts a new
timeline, so the other is an old primary that has restarted without knowing of the switchover. A server on a timeline
lower than the highest known one never gets writes, and gets reads only if no other server answers.

The staleness of a standby is an upper bound, the lower of two. First, the standby has replayed at least to the WAL
position that the primary had at some earlier check, so its data is at most as old as that check. Second, PostgreSQL
reports the commit time of the last replayed transaction.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any, Final

import psycopg
from psycopg.conninfo import conninfo_to_dict, make_conninfo
from psycopg.rows import dict_row

from threefold.kernel.clock import Clock
from threefold.kernel.network.deadline import deadline
from threefold.kernel.process.tasks import cancel_and_wait
from threefold_crm.request_context import Connection, Row

_CHECK_INTERVAL_S: Final = 1.0
_CHECK_INTERVAL_WITHOUT_PRIMARY_S: Final = 0.25
_QUERY_TIMEOUT_S: Final = 2.0
# A server that does not respond for this long is stopped or unreachable: statements that wait for it are aborted.
_MAX_SILENCE_S: Final = 8.0
_MAX_POSITIONS: Final = 1200  # positions of the primary that are kept: twenty minutes
_APPLICATION_NAME: Final = "threefold crm watch"

_STATUS_QUERY: Final = b"""
    SELECT standby, NOT standby AND current_setting('default_transaction_read_only') = 'off' AS writable,
        (SELECT system_identifier FROM pg_control_system()) AS system,
        CASE WHEN standby THEN (SELECT greatest(timeline_id, 1) FROM pg_control_checkpoint())
             ELSE ('x' || left(pg_walfile_name(pg_current_wal_lsn()), 8))::bit(32)::int END AS timeline,
        (CASE WHEN standby THEN coalesce(pg_last_wal_replay_lsn(), '0/0') ELSE pg_current_wal_lsn() END
            - '0/0'::pg_lsn)::bigint AS lsn,
        CASE WHEN standby THEN extract(epoch FROM clock_timestamp() - pg_last_xact_replay_timestamp())::float8 END
            AS replayed
    FROM pg_is_in_recovery() AS standby"""


@dataclass(frozen=True, slots=True)
class ServerStatus:
    """The status of one server at the last check.

    ``system``: PostgreSQL's system identifier. ``lsn``: the WAL position that it has written, or replayed if it is a
    standby. ``replayed``: for a standby, the seconds since the commit of the last transaction that it has replayed.
    """

    address: str  # host:port
    conninfo: str = field(repr=False)  # with the password
    writable: bool
    system: int
    timeline: int
    lsn: int
    replayed: float | None


@dataclass(frozen=True, slots=True)
class ChosenServers:
    """The servers to use. ``writer``: the primary. ``reader``: the primary, or without one the most recent standby."""

    writer: ServerStatus | None
    reader: ServerStatus | None


def split_conninfo(conninfo: str) -> list[tuple[str, str]]:
    """Split a connection string with several hosts into (host:port, connection string) for each host."""
    given = conninfo_to_dict(conninfo)
    per_host = {key: str(given[key]).split(",") for key in ("host", "hostaddr", "port") if given.get(key)}
    count = max((len(values) for key, values in per_host.items() if key != "port"), default=1)
    servers: dict[str, str] = {}
    for n in range(count):
        host = {key: values[n] if len(values) > 1 else values[0] for key, values in per_host.items()}
        address = f"{host.get('host') or host.get('hostaddr') or 'local'}:{host.get('port') or 5432}"
        if address in servers and host.get("hostaddr"):  # one name with several addresses
            address = f"{host['hostaddr']}:{host.get('port') or 5432}"
        common: dict[str, Any] = {key: value for key, value in given.items() if key not in per_host}
        common.pop("target_session_attrs", None)
        servers.setdefault(address, make_conninfo("", **{**common, **host}))
    return list(servers.items())


def choose_servers(seen: list[ServerStatus], highest: int) -> ChosenServers:
    """Choose the servers to use from the last statuses.

    ``highest``: the highest timeline on which the monitor has ever seen a primary.
    """
    writers = [each for each in seen if each.writable and each.timeline >= highest]
    writer = max(writers, key=lambda each: each.timeline, default=None)
    if writer is not None:
        return ChosenServers(writer, writer)
    standbys = [each for each in seen if not each.writable]
    return ChosenServers(None, max(standbys or seen, key=lambda each: (each.timeline, each.lsn), default=None))


class ServerMonitor:
    """The monitor. `run` checks the servers periodically; `found` is None before the first check.

    The callbacks in ``turned`` are called when the chosen servers change. ``extra_query`` is sent
    with each check; the attribute `also` has the first row of its last result. A missing table counts as no row.
    """

    def __init__(self, conninfo: str, clock: Clock) -> None:
        self.places = split_conninfo(conninfo)
        self.found: ChosenServers | None = None
        self.also: Row | None = None
        self.turned: list[Callable[[ChosenServers], None]] = []
        # Called with the address of a server at each failed check, once it has been silent for `_MAX_SILENCE_S`.
        self.silent: list[Callable[[str], None]] = []
        self.extra_query = b""
        self._clock = clock
        self._connections: dict[str, Connection] = {}
        self._last: dict[str, tuple[ServerStatus, Row | None]] = {}  # the last response of each server
        self._silent_since: dict[str, float] = {}
        self._unreachable_since: float | None = None
        self._highest_timeline = 0
        self._positions: deque[tuple[float, int]] = deque(maxlen=_MAX_POSITIONS)  # (time, LSN) of the primary
        self._current_check: asyncio.Task[ChosenServers] | None = None
        self._asked: dict[str, asyncio.Task[tuple[ServerStatus, Row | None] | None]] = {}

    @property
    def writable(self) -> bool:
        """Whether a write can be attempted. True before the first check: the attempt itself shows the result."""
        return self.found is None or self.found.writer is not None

    @property
    def unreachable_s(self) -> float:
        """The number of seconds for which the checks have found no server; 0 if the last one found a server."""
        return 0.0 if self._unreachable_since is None else self._clock.monotonic() - self._unreachable_since

    def age(self) -> float | None:
        """The staleness of reads in seconds: 0 if the primary serves them, None if unknown or if no server answers."""
        if self.found is None or self.found.writer is not None:
            return 0.0
        reader, now = self.found.reader, self._clock.monotonic()
        if reader is None:
            return None
        bounds = [] if reader.replayed is None else [max(0.0, reader.replayed)]
        bounds += [now - when for when, lsn in reversed(self._positions) if lsn <= reader.lsn][:1]
        return min(bounds, default=None)

    async def run(self) -> None:
        try:
            while True:
                found = await self.check()
                await self._clock.sleep(_CHECK_INTERVAL_S if found.writer else _CHECK_INTERVAL_WITHOUT_PRIMARY_S)
        finally:
            await self.close()

    async def check(self) -> ChosenServers:
        """Check all servers now. Concurrent callers share one check."""
        if self._current_check is None or self._current_check.done():
            self._current_check = asyncio.create_task(self._check_all())
        return await asyncio.shield(self._current_check)

    async def close(self) -> None:
        if self._current_check is not None:
            await cancel_and_wait(self._current_check, *self._asked.values())
            self._asked.clear()
        for address in list(self._connections):
            await self._drop(address)

    async def _responses(self) -> list[tuple[ServerStatus, Row | None]]:
        """A server that is known to hang does not delay the others. Its answer counts for a later check."""
        asked = self._asked
        hanging = self._silent_since.keys() - self._last.keys()
        for address, conninfo in self.places:
            if address not in asked:
                asked[address] = asyncio.create_task(self._check(address, conninfo))
        await asyncio.wait([task for address, task in asked.items() if address not in hanging] or asked.values())
        responses = [asked.pop(address).result() for address, _ in self.places if asked[address].done()]
        return [each for each in responses if each is not None]

    async def _check_all(self) -> ChosenServers:
        reachable = await self._responses()
        found = choose_servers([server for server, _ in reachable], self._highest_timeline)
        before, self.found = self.found, found
        if found.reader is not None:
            self._unreachable_since = None
        elif self._unreachable_since is None:
            self._unreachable_since = self._clock.monotonic()
        if found.writer is not None:
            self._highest_timeline = max(self._highest_timeline, found.writer.timeline)
            self._positions.append((self._clock.monotonic(), found.writer.lsn))
        self.also = next((also for server, also in reachable if server is found.reader), self.also)
        if before is None or _identity(before) != _identity(found):
            for callback in self.turned:
                callback(found)
        return found

    async def _check(self, address: str, conninfo: str) -> tuple[ServerStatus, Row | None] | None:
        """The status of one server, and the row of the additional query; None if the server cannot be used.

        After a single timeout the last known status is returned, because the server may only be busy.
        """
        began = self._clock.monotonic()
        try:
            connection = self._connections.get(address)
            if connection is None:
                async with asyncio.timeout(_QUERY_TIMEOUT_S):
                    connection = await psycopg.AsyncConnection.connect(
                        conninfo,
                        autocommit=True,
                        row_factory=dict_row,
                        connect_timeout=2,
                        application_name=_APPLICATION_NAME,
                    )
                self._connections[address] = connection
            with deadline(connection.pgconn.socket, _QUERY_TIMEOUT_S):
                row: dict[str, Any] = (await (await connection.execute(_STATUS_QUERY)).fetchall())[0]
                also = await self._additional_row(connection)
        except (TimeoutError, psycopg.errors.ConnectionTimeout):
            await self._drop(address)
            self._note_silence(address, since=began)
            return self._last.pop(address, None)  # removed, so a second timeout in a row returns None
        except (psycopg.Error, OSError):
            await self._drop(address)
            self._last.pop(address, None)
            self._silent_since.pop(address, None)
            return None
        except BaseException:
            await self._drop(address)
            raise
        server = ServerStatus(
            address,
            conninfo,
            row["writable"],
            row["system"],
            row["timeline"],
            row["lsn"],
            row["replayed"],
        )
        self._last[address] = (server, also)
        self._silent_since.pop(address, None)
        return server, also

    def _note_silence(self, address: str, *, since: float) -> None:
        if self._clock.monotonic() - self._silent_since.setdefault(address, since) >= _MAX_SILENCE_S:
            for callback in self.silent:
                callback(address)

    async def _additional_row(self, connection: Connection) -> Row | None:
        if not self.extra_query:
            return None
        try:
            return await (await connection.execute(self.extra_query)).fetchone()
        except (psycopg.errors.UndefinedTable, psycopg.errors.InvalidSchemaName):
            return None

    async def _drop(self, address: str) -> None:
        connection = self._connections.pop(address, None)
        if connection is not None:
            with contextlib.suppress(psycopg.Error, OSError):
                await connection.close()


def _identity(found: ChosenServers) -> tuple[str | None, int, str | None]:
    writer, reader = found.writer, found.reader
    return (writer.address if writer else None, writer.timeline if writer else 0, reader.address if reader else None)
