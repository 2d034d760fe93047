"""The copy's subscription and its slot on the source.

The source may learn a position only when two stores have every change before it. A worker that connects through the
relay commits without waiting, and the relay delays its confirmations (`relay.py`).

A worker that connects directly has ``synchronous_commit = on``: it waits in each commit, and sends no feedback while it
waits. But a worker that ends during that wait leaves its transaction committed locally, and the next worker would
confirm it with the first keepalive.

So a worker cannot connect by itself. The subscription has no password, only the name of a password file. `start`
creates that file after the stores have everything, and removes it when the worker has connected. The file is among the
server's temporary files, which a restart deletes and a snapshot omits: a recovered copy cannot consume the slot.

One case is beyond this: if only the postmaster is killed, a direct worker stops waiting and sends its feedback before
it exits. `stream_keeper.py` therefore ends a worker that has waited for several seconds.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any, Final

from psycopg.conninfo import make_conninfo

from threefold.features.managed_database import copy_state
from threefold.features.managed_database.config import SourceConfig
from threefold.features.managed_database.relay import HOST_PREFIX, SubscriptionRelay
from threefold.features.managed_database.source_session import SourceSession, on_source
from threefold.kernel.clock import Clock
from threefold.kernel.errors import Refused, Unavailable
from threefold.kernel.lsn import Lsn
from threefold.kernel.output.sql_text import identifier, literal
from threefold.postgres.conninfo import checked_conninfo
from threefold.protect.primary.commit_rules import listed_standbys, our_ack_is_required

# Senders that start or take a backup confirm nothing. Without pg_monitor, the state is NULL.
_STANDBYS_QUERY: Final = """
SELECT current_setting('synchronous_standby_names'), ARRAY(SELECT lower(application_name) FROM pg_stat_replication
  WHERE coalesce(state, '') NOT IN ('startup', 'backup'))"""

_POLL_S: Final = 0.05
_MAX_POLL_S: Final = 1.0
_MAX_WAIT_S: Final = 3.0
_START_TIMEOUT_S: Final = 20.0
_CATCH_UP_TIMEOUT_S: Final = 30.0
_TEMPORARY: Final = "base/pgsql_tmp"
_HERE: Final = "subdbid = (SELECT oid FROM pg_database WHERE datname = current_database())"


async def is_required_standby(session: SourceSession, name: str) -> bool:
    """Check whether no commit of this server can return without the confirmation of the standby ``name``.

    PostgreSQL counts senders, not names: a second sender with any listed name confirms in the place of ``name``.
    """
    names, senders = await session.row(_STANDBYS_QUERY)
    connected = Counter(senders)
    return our_ack_is_required(names, name) and all(connected[each] <= 1 for each in listed_standbys(names))


async def is_listed_standby(session: SourceSession, name: str) -> bool:
    """Check whether the server's synchronous_standby_names lists this standby, so that commits may wait for it."""
    return name in listed_standbys(await session.value("SHOW synchronous_standby_names"))


class Subscription:
    """Controls one copy's subscription and its worker. The subscription has the same name as its ``slot``."""

    def __init__(self, copy: SourceSession, config: SourceConfig, slot: str, clock: Clock) -> None:
        """Refer to the subscription named ``slot`` on the session ``copy``, without creating it."""
        self._copy = copy
        self._config = config
        self._slot = slot
        self._clock = clock
        self._name = identifier(slot)

    async def status(self) -> Any:
        """Return the state of the subscription and its worker as a row, or None if the subscription does not exist.

        - ``enabled``, ``pid`` and ``streaming`` say whether it is enabled, has a worker, and receives changes.
        - ``relayed`` says that it connects through the relay.
        - ``waits`` says that its confirmations wait for the stores, in the relay or in each commit.
        - ``blocked`` says that the worker waits for the stores, and has received nothing for `_MAX_WAIT_S`.
        - ``received`` is the position that the worker has received, as an integer.
        - ``position`` is the end, on the source, of the last transaction that it committed, as text.
        - ``origin`` names its replication origin.
        """
        return await self._copy.row(
            "SELECT 'pg_' || s.oid AS origin, s.subenabled AS enabled, w.pid, "
            "s.subenabled AND w.received_lsn IS NOT NULL AS streaming, relayed, "
            "relayed OR s.subsynccommit = 'on' AS waits, "
            "EXISTS (SELECT FROM pg_stat_activity a WHERE a.pid = w.pid AND wait_event = 'SyncRep') "
            f"AND w.last_msg_receipt_time < now() - interval '{_MAX_WAIT_S} s' AS blocked, "
            "(w.received_lsn - '0/0')::bigint AS received, "
            "coalesce(o.remote_lsn, '0/0')::text AS position FROM pg_subscription s "
            f"CROSS JOIN LATERAL (SELECT s.subconninfo ~ 'host={HOST_PREFIX}' AS relayed) r "
            "LEFT JOIN pg_stat_subscription w ON w.subid = s.oid AND w.relid IS NULL "
            "LEFT JOIN pg_replication_origin_status o ON o.external_id = 'pg_' || s.oid "
            f"WHERE s.subname = {literal(self._slot)} AND {_HERE}"
        )

    async def position(self) -> Lsn:
        """Return the position in the source's WAL at which the last transaction that the copy has applied ends."""
        return Lsn.parse((await self.status()).position)

    async def create(self) -> None:
        """Create the subscription disabled, without connecting to the source and without any table."""
        # Since version 16 the worker changes to each table's owner, and then rejects forced row-level security.
        as_owner = ", run_as_owner = true" if self._copy.info.server_version >= 160000 else ""
        await self._copy.rows(
            f"CREATE SUBSCRIPTION {self._name} CONNECTION {self._connection(None)} "
            f"PUBLICATION {identifier(self._config.publication)} "
            f"WITH (connect = false, synchronous_commit = on, streaming = off, disable_on_error = true{as_owner})"
        )

    async def end_worker(self) -> None:
        """Terminate the worker. The password file is removed first, so that no new worker can connect."""
        await self._remove_password()
        query = f"SELECT pg_terminate_backend(pid) FROM pg_stat_subscription WHERE subname = {literal(self._slot)}"
        await self._copy.rows(query)

    async def stop(self) -> None:
        """Disable the subscription, and wait until its worker has ended and two stores have what it applied."""
        await self._remove_password()
        if (await self.status()).enabled:
            await self._copy.rows(f"ALTER SUBSCRIPTION {self._name} DISABLE")
        while (await self.status()).pid is not None:
            await self._clock.sleep(_POLL_S)
        await copy_state.wait_for_stores(self._copy)

    async def start(self, relay: SubscriptionRelay | None) -> None:
        """Enable the subscription, and wait until its worker streams or has stopped with an error.

        Call it after `stop`. The worker connects through ``relay``, or directly if that is None. Raises Unavailable if
        it does not connect within `_START_TIMEOUT_S`.
        """
        waits = "off" if relay else "on"
        changes = (f"CONNECTION {self._connection(relay)}", f"SET (synchronous_commit = {waits})", "ENABLE")
        async with self._password(relay):
            await self._copy.rows("; ".join(f"ALTER SUBSCRIPTION {self._name} {each}" for each in changes))
            deadline = self._clock.monotonic() + _START_TIMEOUT_S
            while (status := await self.status()).enabled and not status.streaming:
                if self._clock.monotonic() > deadline:
                    raise Unavailable(
                        "the copy's server does not connect to the source",
                        hint="its log has the reason; [source] dsn must also work on its host",
                    )
                await self._clock.sleep(_POLL_S)

    async def tables(self) -> set[int]:
        """Return the OIDs of the copy's tables to which the worker applies changes."""
        rows = await self._copy.rows(
            "SELECT srrelid FROM pg_subscription_rel JOIN pg_subscription s ON s.oid = srsubid "
            f"WHERE subname = {literal(self._slot)}"
        )
        return {oid for (oid,) in rows}

    async def refresh(self, relay: SubscriptionRelay | None) -> None:
        """Subscribe to the tables that are published now. Their rows are loaded by `rows.load`."""
        await copy_state.wait_for_stores(self._copy)
        async with self._password(relay if (await self.status()).relayed else None):
            # The password file must not outlast this call by a wait for the stores. On the source, the refresh may
            # wait for the lock of a migration, whose commit may wait for this subscription.
            await self._copy.rows("SET synchronous_commit = local; SET statement_timeout = '10s'")
            try:
                await self._copy.rows(f"ALTER SUBSCRIPTION {self._name} REFRESH PUBLICATION WITH (copy_data = false)")
            finally:
                if not self._copy.closed:
                    await self._copy.rows("SET synchronous_commit = on; SET statement_timeout = 0")

    async def drop(self) -> None:
        """Drop the subscription if it exists, without connecting to the source. Its slot there stays."""
        if await self.status() is not None:
            await self._copy.rows(f"ALTER SUBSCRIPTION {self._name} DISABLE")
            await self._copy.rows(f"ALTER SUBSCRIPTION {self._name} SET (slot_name = NONE)")
            await self._copy.rows(f"DROP SUBSCRIPTION {self._name}")
            await self._remove_password()

    @property
    def _password_file(self) -> str:
        """Return the path of the subscription's password file, relative to the data folder of the copy's server.

        It is used in shell commands, so it has only letters, digits and ``_./``.
        """
        return f"{_TEMPORARY}/pgsql_tmp.{''.join(filter(str.isalnum, self._slot))}"

    def _connection(self, relay: SubscriptionRelay | None) -> str:
        """Return the subscription's connection string as an SQL literal: to the relay, or else to the source.

        It names the password file. Its empty password overrides PGPASSWORD of the server's environment.
        """
        options = {"application_name": self._config.standby_name, "passfile": self._password_file, "password": ""}
        return literal(make_conninfo(relay.dsn if relay else checked_conninfo(self._config.source_dsn), **options))

    @asynccontextmanager
    async def _password(self, relay: SubscriptionRelay | None) -> AsyncIterator[None]:
        """Create the password file on the copy's server for the length of the block, so that a worker can connect.

        It has the password of ``relay``, or else that of the source. The password is sent as COPY data, which no log
        and no WAL record contains.
        """
        password = relay.password if relay else self._config.source_password
        escaped = password.replace("\\", "\\\\").replace(":", "\\:")
        program = f"umask 077 && mkdir -p {_TEMPORARY} && cat > {self._password_file}"
        async with self._copy.transaction(force_rollback=True):
            await self._copy.rows("CREATE TEMPORARY TABLE password_file (line text)")
            async with self._copy.cursor().copy("COPY pg_temp.password_file FROM STDIN") as stream:
                await stream.write_row([f"*:*:*:*:{escaped}"])
            verbatim = r"FORMAT csv, DELIMITER E'\x01', QUOTE E'\x02'"
            await self._copy.rows(f"COPY pg_temp.password_file TO PROGRAM {literal(program)} ({verbatim})")
        try:
            yield
        finally:
            if not self._copy.closed:
                await self._remove_password()

    async def _remove_password(self) -> None:
        """Delete the password file on the copy's server, so that no worker can connect by itself."""
        await self._copy.rows(f"COPY (SELECT WHERE false) TO PROGRAM {literal(f'rm -f {self._password_file}')}")


async def slot_status(source: SourceSession, slot: str) -> Any:
    """Return the state of a slot on the source as a row, or None if the source has dropped or invalidated the slot.

    ``confirmed`` is the slot's position and ``flushed`` the end of the source's WAL, both as integers. ``retained`` is
    the bytes of WAL that the slot keeps, and ``clock`` is the source's time. ``active_pid``, ``sync_state`` and
    ``application_name`` describe the process that uses the slot. ``failover`` is None before PostgreSQL 17.
    """
    return await source.row(
        "SELECT s.active_pid, (s.confirmed_flush_lsn - '0/0')::bigint AS confirmed, "
        "(pg_current_wal_flush_lsn() - '0/0')::bigint AS flushed, "
        "(pg_current_wal_flush_lsn() - s.restart_lsn)::bigint AS retained, r.sync_state, r.application_name, "
        "extract(epoch FROM statement_timestamp())::float8 AS clock, (to_jsonb(s) -> 'failover')::bool AS failover "
        "FROM pg_replication_slots s LEFT JOIN pg_stat_replication r ON r.pid = s.active_pid "
        f"WHERE s.slot_name = {literal(slot)} AND s.wal_status <> 'lost' AND s.confirmed_flush_lsn IS NOT NULL "
        "AND s.database = current_database() AND s.plugin = 'pgoutput'"
    )


async def enable_failover(config: SourceConfig, slot: str) -> None:
    """Let the source's standbys keep a copy of the slot, which must not be in use."""
    async with on_source(config, replication="database") as source:
        await source.rows(f"ALTER_REPLICATION_SLOT {identifier(slot)} (FAILOVER true)")


async def refuse_if_synchronous(source: SourceSession, config: SourceConfig) -> None:
    """Raise Refused if the source lists the copy as a synchronous standby, so that its slot must stay.

    Without the slot, commits would wait forever; and the creation of a new slot waits for those commits.
    """
    if await is_listed_standby(source, config.standby_name):
        raise Refused(
            "the source's saves wait for the copy, so its slot cannot be replaced or removed",
            hint=f"first remove {config.standby_name} from synchronous_standby_names of the source",
        )


async def slots_of(source: SourceSession, config: SourceConfig) -> list[str]:
    """Return the names of the source's slots that belong to any copy of this system."""
    rows = await source.rows(
        "SELECT slot_name FROM pg_replication_slots WHERE database = current_database() "
        f"AND slot_name ~ {literal(f'^{config.publication}_[0-9a-f]{{8}}$')}"
    )
    return [name for (name,) in rows]


async def drop_slot(source: SourceSession, slot: str) -> None:
    """Drop a slot on the source, if it exists. That fails while a subscriber uses the slot."""
    await source.rows(
        f"SELECT pg_drop_replication_slot(slot_name) FROM pg_replication_slots WHERE slot_name = {literal(slot)}"
    )


async def catch_up(source: SourceSession, slot: str, clock: Clock) -> None:
    """Wait until the copy has confirmed every transaction that is visible on the source now. Raises Unavailable."""
    marker = Lsn.parse(await source.value("SELECT pg_logical_emit_message(true, 'threefold_source', '')::text"))
    started = clock.monotonic()
    while (status := await slot_status(source, slot)) is None or status.confirmed < marker:
        waited = clock.monotonic() - started
        if status is None or waited > _CATCH_UP_TIMEOUT_S:
            raise Unavailable("the copy has not caught up with the source", hint="see `threefold source status`")
        await clock.sleep(min(_POLL_S + waited / 10, _MAX_POLL_S))
