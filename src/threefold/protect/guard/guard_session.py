"""The guard's connections to the primary: a session that watches the commits, and the stand-ins that confirm WAL.

A *reserve* is a WAL sender that waits for its first command, and becomes a stand-in when a login fails. The facts about
it are from replication/walsender.c and syncrep.c:

- PostgreSQL reads pg_hba.conf, and counts max_wal_senders, only at a login.
- Until it streams, a WAL sender is in the state ``startup``. It is no synchronous standby, has no slot and no snapshot,
  and a shutdown ends it at once.
- It gets its priority from its application_name when it starts to stream. Only a connection with
  ``replication=database`` can change that name, and such a connection may stream physical WAL too. pg_hba.conf admits
  it by the lines for its database.

So a reserve is in a database, and exists only while the session may stay in one (postgres/maintenance.py). The DRaaS
server, a files agent and a snapshot end a reserve if they find no other WAL sender (`ReplicationLink.connect`).
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from dataclasses import replace
from typing import Any, Final, Self

import psycopg
from psycopg.conninfo import conninfo_to_dict, make_conninfo
from psycopg.rows import dict_row

from threefold.kernel.clock import SystemClock
from threefold.kernel.errors import BadInput, ThreefoldError, Unavailable
from threefold.kernel.lsn import Lsn
from threefold.kernel.network.deadline import deadline
from threefold.kernel.output.sql_text import literal
from threefold.kernel.process.tasks import cancel_and_wait
from threefold.postgres import maintenance, server_errors
from threefold.postgres.conninfo import checked_conninfo
from threefold.postgres.dns import with_addresses
from threefold.postgres.hosts import primary_dsn
from threefold.postgres.replication.connection import ReplicationLink, StreamEnd
from threefold.postgres.replication.stream_messages import WalData
from threefold.postgres.text_loader import with_text
from threefold.protect.guard.policy import Reading
from threefold.protect.primary.active_site import RESERVE_SESSION
from threefold.protect.primary.agent_links import STAND_IN, WalSender
from threefold.protect.production.predecessor import UPGRADED_FROM_SQL, predecessor_of
from threefold.protect.production.server_marks import ServerMarks, identify_server
from threefold.protect.production.standing import DescribedServer

_TIMEOUT_S: Final = 5.0
_SENDER_TIMEOUT: Final = "-c wal_sender_timeout=10s"  # a frozen guard must not keep the place of a real standby
_IDLE_TIMEOUT: Final = "-c idle_session_timeout=60s"  # ends the reserves of a guard that is frozen or cut off
_KEEP_ALIVE_S: Final = 10.0
_ORIGIN_SESSION: Final = "origin for threefold"
_SETUP: Final = "SET search_path = pg_catalog; SET default_transaction_read_only = on"
_SERVER: Final = f"""
SELECT (SELECT system_identifier FROM pg_control_system()) AS system, pg_has_role('pg_read_all_stats', 'USAGE') AS sees,
       CASE WHEN NOT pg_is_in_recovery() THEN left(pg_walfile_name(pg_current_wal_lsn()), 8) END AS timeline,
       extract(epoch FROM pg_postmaster_start_time()) AS started, {maintenance.SPARE_DATABASES} AS spares,
       {UPGRADED_FROM_SQL} AS upgraded_from
"""  # noqa: S608 - only constants
# The waiting commits are read first. Each has flushed its WAL, so the flush position that is read next covers them all.
_READING: Final = """
SELECT ARRAY(SELECT concat_ws(' ', pid, query_start) FROM pg_stat_get_activity(NULL) WHERE wait_event = 'SyncRep'
              ORDER BY query_start DESC) AS waiting,
       (pg_current_wal_flush_lsn() - '0/0')::int8 AS wal_end, current_setting('synchronous_standby_names') AS names,
       (SELECT (restart_lsn - '0/0')::int8 FROM pg_replication_slots WHERE slot_name = {slot}) AS stored,
       ARRAY(SELECT slot_name::text FROM pg_replication_slots) AS slots, {in_the_way} AS in_the_way,
       current_setting('max_wal_senders')::int AS max_senders,
       (SELECT coalesce(json_agg(json_build_array(application_name, state, sync_state, false, (flush_lsn - '0/0')::int8,
                                                  (replay_lsn - '0/0')::int8, (write_lsn - '0/0')::int8, pid)), '[]')
          FROM pg_stat_replication WHERE state IS NOT NULL) AS senders
"""

_Connection = psycopg.AsyncConnection[dict[str, Any]]


class GuardSession:
    """The guard's SQL session on the primary, in which it watches the commits and from which it opens stand-ins.

    Where a session may not stay (postgres/maintenance.py), each question has a connection of its own. A replication
    connection, which is in no database, then shows the session's name to other processes.

    Its methods raise ThreefoldError, after which it must be closed.
    """

    def __init__(self, dsn: str, slot: str, name: str) -> None:
        """Prepare a session on the primary at ``dsn``. ``slot`` is the replication slot to observe."""
        self._connection: _Connection | None = None
        self._presence: ReplicationLink | None = None
        self._reserves: list[_Connection] = []
        self._clock = SystemClock()
        self._kept_alive_at = self._clock.monotonic()
        self._identity: dict[str, Any] = {}  # the first connection's row of `_SERVER`
        self.dsn = dsn
        self._reading = _READING.format(slot=literal(slot), in_the_way=maintenance.IN_THE_WAY)
        self._name = name
        self._marks = ServerMarks(slot)
        self._server = DescribedServer(0, 0)
        self.kept = 0  # the bytes of WAL that the slot kept at the last reading

    @classmethod
    async def open(cls, dsn: str, slot: str, name: str) -> Self:
        """Open a session on the primary, with ``name`` as its application_name.

        Of several hosts in ``dsn``, this takes the newest primary. ``slot`` is the DRaaS server's replication slot.
        """
        server = await primary_dsn(dsn, timeout_s=_TIMEOUT_S)
        session = cls(server, slot, name)
        try:
            await session._identify()
        except BaseException:
            await session.aclose()
            raise
        return session

    async def read(self) -> Reading:
        """Ask the primary which commits wait, where its WAL ends, and how far each standby has confirmed."""
        (row,) = await self._rows(self._reading)
        senders = tuple(WalSender(name or "", state, sync or "", *more) for name, state, sync, *more in row["senders"])
        pids = {each.pid for each in senders}
        if self._presence is not None and self._presence.pid not in pids:
            await self._end_presence()
        for ended in [each for each in self._reserves if each.pgconn.backend_pid not in pids]:
            await self._close_reserve(ended)
        self.kept = row["wal_end"] - (row["stored"] or row["wal_end"])
        return Reading(
            server=self._marks.added_to(self._server, row["slots"]),
            standby_names=row["names"],
            wal_end=row["wal_end"],
            waiting=tuple(row["waiting"]),
            senders=senders,
            stored=row["stored"] or 0,
            max_senders=row["max_senders"],
        )

    @property
    def reserves(self) -> int:
        """Return how many idle connections the session holds for `stand_in`."""
        return len(self._reserves)

    async def hold(self, count: int) -> None:
        """Close the reserves beyond ``count``, or open one more if they are fewer.

        Regular calls keep them alive. The session remains usable after an error.
        """
        for surplus in self._reserves[count:]:
            await self._close_reserve(surplus)
        if self._clock.monotonic() - self._kept_alive_at >= _KEEP_ALIVE_S:
            self._kept_alive_at = self._clock.monotonic()
            for reserve in list(self._reserves):
                try:
                    await _query(reserve, "SELECT")
                except ThreefoldError:
                    await self._close_reserve(reserve)
        if len(self._reserves) < count and self._connection is not None:
            reserve = await self._open_reserve()
            self._reserves.append(reserve)
            if not maintenance.may_stay(self.dsn, reserve, in_the_way=False):
                await self._close_reserve(reserve)

    def use_password(self, password: str | None) -> None:
        """Use another password for all later connections."""
        self.dsn = make_conninfo(self.dsn, password=password)

    async def rename(self, name: str) -> None:
        """Set the session's application_name, by which other processes see whether the guard would end a wait."""
        if name != self._name:
            await self._rows(f"SELECT set_config('application_name', {literal(name)}, false)")
            self._name = name
            await self._end_presence()
        if self._connection is not None:
            await self._end_presence()
        elif self._presence is None:
            with suppress(ThreefoldError):  # the guard works without it
                self._presence = await ReplicationLink.connect(
                    self.dsn, application_name=name, connect_timeout_s=_TIMEOUT_S
                )

    async def shows(self, name: str) -> bool:
        """Ask the primary whether any session has the application_name ``name``."""
        return bool(await self._rows(f"SELECT 1 FROM pg_stat_activity WHERE application_name = {literal(name)}"))  # noqa: S608

    async def evict(self, pid: int) -> None:
        """End a WAL sender of our own role, and wait briefly until its place is free."""
        await self._rows(f"SELECT pg_terminate_backend(pid, 200) FROM pg_stat_replication WHERE pid = {pid:d}")  # noqa: S608

    async def stand_in(self, name: str) -> StandInLink:
        """Connect as the standby ``name``, with a reserve if the login fails. The connection confirms nothing yet.

        Raises Unavailable if the address leads to another server than this session's.
        """
        link = await self._connect_as(name)
        try:
            at = await link.identify()
            if (at.system_id, at.timeline) != (self._server.system, self._server.timeline):
                raise Unavailable("the primary's address now leads to another server")
            await link.start_streaming(slot=None, start=at.flushed, timeline=at.timeline)
        except BaseException:
            await link.close()
            raise
        return StandInLink(link, name, at.flushed)

    async def aclose(self) -> None:
        """Close the guard's SQL connection and its reserves. The stand-ins have connections of their own."""
        self.kept = 0
        await self._end_presence()
        await self._log_out()

    async def _connect_as(self, name: str) -> ReplicationLink:
        """Return a replication connection named ``name``. If there is no way to one, raise the error of its login.

        A new physical connection is best, because it is in no database. Next comes a reserve, and then a new one of
        these: pg_hba.conf may have lost only its lines for replication.
        """
        dsn = self._with_options(_SENDER_TIMEOUT)
        try:
            return await ReplicationLink.connect(dsn, application_name=name, connect_timeout_s=_TIMEOUT_S)
        except ThreefoldError:
            with suppress(ThreefoldError):
                reserve = self._reserves.pop() if self._reserves else await self._open_reserve()
                try:
                    await _query(reserve, f"SET application_name = {literal(name)}")
                except BaseException:
                    await reserve.close()
                    raise
                return ReplicationLink(reserve, self._clock, dsn)
            raise

    async def _open_reserve(self) -> _Connection:
        dsn = self._with_options(f"{_SENDER_TIMEOUT} {_IDLE_TIMEOUT}")
        return await _connect(dsn, application_name=RESERVE_SESSION, replication="database")

    async def _close_reserve(self, reserve: _Connection) -> None:
        self._reserves.remove(reserve)
        await reserve.close()

    def _with_options(self, options: str) -> str:
        """Return the primary's address with these further settings for the server."""
        return make_conninfo(self.dsn, options=f"{conninfo_to_dict(self.dsn).get('options', '')} {options}")

    async def _end_presence(self) -> None:
        presence, self._presence = self._presence, None
        if presence is not None:
            await presence.close()

    async def _log_out(self) -> None:
        """Leave the database."""
        for reserve in list(self._reserves):
            await self._close_reserve(reserve)
        connection, self._connection = self._connection, None
        if connection is not None:
            await connection.close()

    async def _log_in(self) -> _Connection:
        """Open a read-only connection. Raises Unavailable unless it leads to the same server as the first one."""
        try:
            self._connection = await _connect(self.dsn, application_name=self._name)
        except Unavailable:  # waiting commits may have taken all connections; WAL senders have a limit of their own
            self._connection = await _connect(self.dsn, application_name=self._name, replication="database")
        await _query(self._connection, _SETUP)
        (identity,) = await _query(self._connection, _SERVER)
        maintenance.remember_spares(self.dsn, identity.pop("spares"))
        if self._identity and identity != self._identity:
            raise Unavailable("the primary has restarted, or its address now leads to another server")
        self._identity = identity
        return self._connection

    async def _identify(self) -> None:
        """Log in, and read the server's system identifier, timeline and origin.

        Raises Unavailable for a server in recovery, and BadInput if the role cannot see which commits wait.
        """
        await self._log_in()
        row = self._identity
        if row["timeline"] is None:
            raise Unavailable("the server is in recovery: it takes no writes")
        if not row["sees"]:
            raise BadInput("the role cannot see which saves wait", hint="grant it pg_monitor: `threefold check`")
        predecessor = predecessor_of(row["upgraded_from"], row["system"], self._marks.slot)
        self._server = DescribedServer(row["system"] % 2**64, int(row["timeline"], 16), predecessor=predecessor)
        if self._server.timeline > 1:  # only a replication connection may read the history file
            async with await self._connect_as(_ORIGIN_SESSION) as link:
                self._server = replace(self._server, origin=(await identify_server(link)).origin)

    async def _rows(self, query: str) -> list[dict[str, Any]]:
        """Run a query and return its rows. The connection is opened if needed, and closed unless it may stay."""
        connection = self._connection or await self._log_in()
        rows = await _query(connection, query)
        if not maintenance.may_stay(self.dsn, connection, in_the_way=any(row.get("in_the_way") for row in rows)):
            await self._log_out()
        return rows


class StandInLink:
    """A replication connection on which the guard acts as a standby: it receives the WAL and discards it.

    It confirms only positions that it has received, because PostgreSQL remembers the highest one.
    """

    def __init__(self, link: ReplicationLink, name: str, position: Lsn) -> None:
        """Start receiving WAL on ``link`` as the standby ``name``, without confirming any position yet."""
        self.name = name
        self.pid = link.pid
        self._link = link
        self._position = position
        self._confirms = False
        self._report()
        self._receiving = asyncio.create_task(self._receive())

    @property
    def lives(self) -> bool:
        """Return whether the connection still receives WAL."""
        return not self._receiving.done()

    def confirm(self) -> None:
        """Confirm all received WAL from now on, which releases the waiting commits.

        PostgreSQL releases commits only when a status update arrives, so the call may be repeated.
        """
        self._confirms = True
        if self.lives:
            self._report()

    async def close(self) -> None:
        """Stop receiving WAL and close the connection, so that the guard stops standing in for this standby."""
        await cancel_and_wait(self._receiving)
        await self._link.close()

    async def _receive(self) -> None:
        """Discard the arriving WAL, and answer each batch with a status update, until the stream ends."""
        while not isinstance(got := await self._link.receive(), StreamEnd):
            ends = [each.start + len(each.data) for each in got if isinstance(each, WalData)]
            self._position = Lsn(max(ends, default=self._position))
            del got  # free up to 4 MiB before waiting for more
            self._report()

    def _report(self) -> None:
        """Send the primary a status update: the received position after `confirm`, and position 0 before.

        The replay position is always `STAND_IN`, which marks the connection as a guard's.
        """
        position = self._position if self._confirms else Lsn(0)
        self._link.send_status(written=position, flushed=position, applied=Lsn(STAND_IN))


async def _query(connection: _Connection, query: str) -> list[dict[str, Any]]:
    """Run a query with a time limit, and return its rows.

    The query has no parameters, so that psycopg uses the simple protocol, which a WAL sender requires.
    """
    try:
        with deadline(connection.pgconn.socket, _TIMEOUT_S):
            cursor = await connection.execute(query.encode())
            return await cursor.fetchall() if cursor.description else []
    except psycopg.Error as error:
        text = error.diag.message_primary or str(error)
        raise server_errors.of_command("asking the primary", error.sqlstate or "", text) from None
    except TimeoutError:
        raise Unavailable(f"the primary did not answer within {_TIMEOUT_S:g} s") from None


async def _connect(dsn: str, **more: str) -> _Connection:
    """Open an SQL connection within the time limit. ``more`` adds connection parameters. Raises ThreefoldError."""
    try:
        async with asyncio.timeout(_TIMEOUT_S):
            conninfo = await with_addresses(checked_conninfo(dsn, **more))
            return with_text(await maintenance.connect(conninfo, row_factory=dict_row, prepare_threshold=None))
    except psycopg.Error as error:
        raise server_errors.of_connection(error) from None
    except TimeoutError:
        raise Unavailable(f"the primary did not answer within {_TIMEOUT_S:g} s") from None
