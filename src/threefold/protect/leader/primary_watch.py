"""Queries whether the primary's commits wait for the stores: once for `threefold status`, every second for the leader.

The queries use a connection of their own. Every wait has a deadline, at which the connection is closed without a
message to the server: sending a cancel request to a server that does not answer would block as well.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Coroutine, Mapping
from contextlib import suppress
from dataclasses import dataclass, replace
from datetime import datetime
from functools import partial
from typing import Any, Final, Protocol, TypeVar

import psycopg
from psycopg.rows import dict_row

from threefold.kernel.clock import Clock
from threefold.kernel.crypto.keys import Keyring
from threefold.kernel.errors import ThreefoldError, Unavailable
from threefold.kernel.network.deadline import shut_down
from threefold.kernel.output.finding import Finding, Origin
from threefold.kernel.process.tasks import cancel_and_wait
from threefold.kernel.report import Report
from threefold.postgres import maintenance, server_errors
from threefold.postgres.conninfo import checked_conninfo
from threefold.postgres.dns import with_addresses
from threefold.postgres.hosts import primary_dsn
from threefold.postgres.replication.connection import ReplicationLink
from threefold.postgres.text_loader import with_text
from threefold.protect.leader.settings_recorder import SettingsRecorder
from threefold.protect.primary.active_site import APPLICATION_NAME, GUARD_SESSION, PrimaryAddress
from threefold.protect.primary.agent_links import AgentLags, AgentLink, AwaitedPositions, WalSender
from threefold.protect.primary.cluster_manager import SIGNS_QUERY, Manager, recognise
from threefold.protect.primary.commit_wait import (
    CommitReport,
    Effect,
    PrimaryState,
    awaited_standbys,
    effect_of,
    problems,
)
from threefold.protect.primary.manager_advice import is_verbatim
from threefold.protect.primary.primary_facts import STARTED_SQL, Override
from threefold.protect.production.predecessor import UPGRADED_FROM_SQL, predecessor_of
from threefold.protect.reports.leader_feed import LeaderFeed
from threefold.protect.reports.wake_up import CHECK_SESSION, SESSIONS
from threefold.storage.quorum.documents import StoredDocuments
from threefold.storage.quorum.log_parts import timeline_of
from threefold.storage.stores.store import ObjectStore
from threefold.storage.vault.server_record import DOCUMENT_KIND

PERIOD_S: Final = 1.0
_ANSWER_S: Final = 3.0
_RECONNECT_S: Final = 2.0
_WAL_ENDS: Final = 60
_PREPARE_AFTER: Final = 2  # executions; it is prepared because planning takes the primary longer than running it
# Settings of these sources (ALTER ROLE, ALTER DATABASE, PGOPTIONS) hide the server's own value from our session.
_HIDING: Final = frozenset({"global", "user", "database", "database user", "client"})
_QUERY: Final = f"""
SELECT clock_timestamp() AS clock, pg_is_in_recovery() AS in_recovery, current_user AS role,
       extract(epoch FROM pg_conf_load_time())::float8 AS loaded,
       CASE WHEN pg_is_in_recovery() THEN '' ELSE {STARTED_SQL} END AS started,
       current_setting('synchronous_standby_names') AS standby_names,
       current_setting('synchronous_commit') AS setting,
       CASE WHEN current_setting('archive_mode') = 'off' THEN 'off'
            WHEN (SELECT last_failed_time > coalesce(last_archived_time, '-infinity') FROM pg_stat_archiver)
            THEN 'failed' ELSE 'on' END AS archiver,
       (SELECT system_identifier FROM pg_control_system()) AS system_identifier, {UPGRADED_FROM_SQL} AS upgraded_from,
       pg_has_role('pg_read_all_stats', 'USAGE') AS sees_standbys,
       coalesce((SELECT wal_status = 'lost' FROM pg_replication_slots WHERE slot_name = %(slot)s), false) AS slot_lost,
       (SELECT (pg_current_wal_lsn() - restart_lsn)::float8 FROM pg_replication_slots
         WHERE slot_name = %(slot)s AND NOT pg_is_in_recovery()) AS slot_bytes,
       (SELECT (pg_current_wal_lsn() - '0/0')::int8 WHERE NOT pg_is_in_recovery()) AS wal_end,
       a.wal_senders >= current_setting('max_wal_senders')::int AS are_senders_used_up,
       a.asked, a.checker, a.guard, a.waiting_s, {maintenance.IN_THE_WAY} AS in_the_way,
       (SELECT coalesce(json_agg(json_build_array(d.datname, r.rolname, c.setting)), '[]')
          FROM pg_db_role_setting o CROSS JOIN unnest(o.setconfig) AS c(setting)
          LEFT JOIN pg_database d ON d.oid = o.setdatabase LEFT JOIN pg_roles r ON r.oid = o.setrole
         WHERE c.setting LIKE 'synchronous\\_commit=%%' AND coalesce(d.datallowconn, true)
           AND coalesce(r.rolcanlogin, true)) AS overrides,
       (SELECT coalesce(json_agg(json_build_array(w.application_name, w.state, w.sync_state, l.slot_name IS NOT NULL,
                                                  (w.flush_lsn - '0/0')::int8, (w.replay_lsn - '0/0')::int8)), '[]')
          FROM pg_stat_replication w
          LEFT JOIN pg_replication_slots l ON l.active_pid = w.pid AND l.slot_name = %(slot)s
         WHERE w.state IS NOT NULL AND NOT starts_with(w.application_name, %(guard)s)) AS senders
  FROM (SELECT coalesce(bool_or(application_name = ANY(%(waking)s)), false) AS asked,
               count(*) FILTER (WHERE backend_type = 'walsender') AS wal_senders,
               max(pid) FILTER (WHERE application_name = %(checker)s) AS checker,
               min(application_name) FILTER (WHERE starts_with(application_name, %(guard)s)) AS guard,
               -- A subscription's worker has no statement. Without track_activities, no session has either time.
               extract(epoch FROM clock_timestamp() - min(coalesce(query_start, xact_start, now() - interval '0.5s'))
                       FILTER (WHERE wait_event = 'SyncRep'))::float8 AS waiting_s
          FROM pg_stat_get_activity(NULL)) a
"""  # noqa: S608 - only constants
# This runs once for each session, because pg_settings is slow, and a hiding source applies until the session ends.
_SOURCE_QUERY: Final = "SELECT source FROM pg_settings WHERE name = 'synchronous_commit'"

T = TypeVar("T")


@dataclass(frozen=True, slots=True)
class PrimaryAnswer:
    """The primary's answer to one query of its state.

    ``clock`` is the primary's own time when it answered. ``slot_bytes`` is the amount of WAL that our replication slot
    keeps, and ``wal_end`` the primary's current LSN.
    """

    state: PrimaryState
    clock: datetime
    slot_bytes: float | None = None
    wal_end: int | None = None
    loaded: float = 0.0  # changes with each reload and restart
    archiver: str = "off"  # or "on", or "failed" after a failed attempt
    asked: bool = False  # a connected process needs the leader's beacon
    started: str = ""  # see `CommitReport`
    checker: int | None = None  # the process id of a session with which `threefold check` asks for the checks


class PrimaryLink:
    """An SQL connection that asks the primary for its state. It is opened on first use, and again after an error.

    ``system_id`` and ``timeline`` help to choose the primary among several hosts, as in `primary_dsn`.
    """

    def __init__(
        self,
        primary: PrimaryAddress,
        clock: Clock,
        application_name: str,
        system_id: int | None = None,
        timeline: int = 0,
    ) -> None:
        """Remember how to find the primary for queries about its state, without connecting yet.

        ``application_name`` is the name under which the SQL session appears on the primary.
        """
        self._find = partial(primary_dsn, primary.dsn, system_id=system_id, timeline=timeline)
        self._server = primary.dsn  # of the connection
        self._primary = primary
        self._clock = clock
        self._name = application_name
        self._connection: psycopg.AsyncConnection[dict[str, Any]] | None = None
        self._source: str | None = None
        self._manager: Manager | None = None
        self._signs_of: object = None  # the reload time and the standbys for which the manager was recognised

    async def ask(self, within: float = _ANSWER_S) -> PrimaryAnswer:
        """Ask the primary for its commit settings, its standbys and the state of our replication slot.

        Raises Unavailable or BadInput after ``within`` seconds at the latest.
        """
        until = self._clock.monotonic() + within
        try:
            if self._connection is None:
                self._connection = await self._deadline(self._connect(within), within)
            rows = await self._deadline(self._rows(self._connection), until - self._clock.monotonic())
            row = rows[0]
            stays = maintenance.may_stay(self._server, self._connection, in_the_way=row["in_the_way"])
            if self._source in _HIDING:
                row["setting"] = await self._deadline(self._of_server(), until - self._clock.monotonic())
        except psycopg.OperationalError as error:
            self.close()
            raise server_errors.of_connection(error) from None
        except psycopg.Error as error:
            self.close()
            text = error.diag.message_primary or str(error)
            raise server_errors.of_command("asking the primary", error.sqlstate or "", text) from None
        except (TimeoutError, OSError):
            self.close()
            raise Unavailable(f"the primary did not answer within {within:.1f} s") from None
        except BaseException:
            self.close()
            raise
        if not stays:
            self._log_out()
        state = _state(row, self._primary, self._manager)
        # A second DRaaS server and a files agent wait for a beacon before they stream.
        asked = row["asked"] or any(
            each.state == "startup" and each.name.startswith(APPLICATION_NAME) for each in state.senders
        )
        return PrimaryAnswer(
            state,
            row["clock"],
            row["slot_bytes"],
            row["wal_end"],
            row["loaded"],
            row["archiver"],
            asked,
            row["started"],
            row["checker"],
        )

    def close(self) -> None:
        """Close the connection without a message to the server."""
        connection, self._connection, self._source = self._connection, None, None
        self._signs_of = None
        if connection is not None:
            _shut_down(connection)
            connection.pgconn.finish()

    def _log_out(self) -> None:
        """End the idle session in the regular way, which leaves no line in the server's log."""
        if self._connection is not None:
            self._connection.pgconn.finish()
        self._connection = None
        self._source = None

    async def _connect(self, within: float) -> psycopg.AsyncConnection[dict[str, Any]]:
        """Find the primary among the hosts of the DSN, and open an SQL connection to it."""
        self._server = await self._find(timeout_s=round(0.8 * within, 1))  # its error names each host
        conninfo = await with_addresses(checked_conninfo(self._server, application_name=self._name))
        connection = await maintenance.connect(conninfo, row_factory=dict_row, prepare_threshold=_PREPARE_AFTER)
        return with_text(connection)

    async def _rows(self, connection: psycopg.AsyncConnection[dict[str, Any]]) -> list[dict[str, Any]]:
        """Run the query of the primary's state, and return its single row in a list.

        When needed, it also reads where synchronous_commit is set, and which tool manages the server.
        """
        if self._source is None:
            self._source = (await (await connection.execute(_SOURCE_QUERY)).fetchall())[0]["source"]
        parameters = {
            "slot": self._primary.slot,
            "waking": list(SESSIONS),
            "guard": GUARD_SESSION,
            "checker": CHECK_SESSION,
        }
        cursor = await connection.execute(_QUERY, parameters)
        rows = await cursor.fetchall()
        key = rows[0]["loaded"], sorted((each[0] or "", each[1], each[5] is None) for each in rows[0]["senders"])
        if key != self._signs_of:  # pg_settings is slow: read it only after a reload, or when the standbys change
            self._manager = recognise((await (await connection.execute(SIGNS_QUERY)).fetchall())[0])
            self._signs_of = key
        return rows

    async def _of_server(self) -> str | None:
        """Read the server's own value of synchronous_commit, which a setting of our role or database hides.

        The value is read over a walsender session, which ignores such settings. Returns None if that fails.
        """
        try:
            async with await ReplicationLink.connect(self._server, application_name=self._name) as link:
                return await link.show("synchronous_commit")
        except ThreefoldError:
            return None

    async def _deadline(self, work: Coroutine[Any, Any, T], seconds: float) -> T:
        """Return the result of ``work``, or close the connection and raise TimeoutError after ``seconds``.

        Closing ends a running query. If the task were only cancelled, psycopg would send a cancel request.
        """
        task = asyncio.create_task(work)
        try:
            await asyncio.wait({task}, timeout=max(seconds, 0.0))
        finally:
            if late := not task.done():
                connection, self._connection = self._connection, None
                if connection is not None:
                    _shut_down(connection)
                    # Only after the task's end: libuv aborts the process if a socket is closed while it is watched.
                    task.add_done_callback(lambda _: connection.pgconn.finish())
                    await asyncio.wait({task}, timeout=0.1)
                task.cancel()
                task.add_done_callback(lambda done: done.cancelled() or done.exception())
        if late or task.cancelled():  # we ended the late query, but libpq would report a crash of the server
            raise TimeoutError
        return task.result()


def _shut_down(connection: psycopg.AsyncConnection[Any]) -> None:
    """Shut the connection's socket down, so that a query that waits on it fails at once."""
    with suppress(psycopg.Error):  # closed already
        shut_down(connection.pgconn.socket)


def _state(row: dict[str, Any], primary: PrimaryAddress, manager: Manager | None) -> PrimaryState:
    """Convert the row of the state query into a `PrimaryState`, with the guard's connections set apart."""
    overrides = (Override(database, role, *setting.split("=", 1)) for database, role, setting in row["overrides"])
    senders = [WalSender(name or "", state, sync or "", *more) for name, state, sync, *more in row["senders"]]
    predecessor = predecessor_of(row["upgraded_from"], row["system_identifier"])
    return PrimaryState(
        in_recovery=row["in_recovery"],
        standby_names=row["standby_names"],
        synchronous_commit=row["setting"],
        overrides=tuple(overrides),
        senders=tuple(each for each in senders if not each.stands_in),
        sees_standbys=row["sees_standbys"],
        role=row["role"],
        slot=primary.slot,
        agents=primary.agents,
        slot_lost=row["slot_lost"],
        system_identifier=row["system_identifier"],
        upgraded_from=predecessor.system if predecessor else 0,
        manager=manager,
        guard=row["guard"] or "",
        stand_in=any(each.stands_in for each in senders),
        are_senders_used_up=row["are_senders_used_up"],
        waiting_s=row["waiting_s"] or 0.0,
    )


class CommitLog:
    """Logs when commits stop waiting for the stores, and when they wait again. Shared by all epochs."""

    def __init__(self) -> None:
        self._known: tuple[str, ...] | None = None
        self._waited = False  # commits have waited for the stores at least once

    def observe(self, found: tuple[Finding, ...], report: Report) -> None:
        """Log a change in whether commits return without the stores, given the primary's current problems."""
        unconfirmed = [each for each in found if effect_of(each) is Effect.UNCONFIRMED]
        texts, before = tuple(each.text for each in unconfirmed), self._known
        self._known = texts
        if not texts:
            if before:
                report("saves wait for the stores" + (" again" if self._waited else ""))
            self._waited = True
            return
        if texts == before:
            return
        reason, hint = "; ".join(texts), "; ".join(dict.fromkeys(each.remedy for each in unconfirmed))
        hint = "threefold check" if is_verbatim(hint) else hint  # a log line cannot be pasted
        facts: dict[str, Any] = {"reason": reason, "hint": hint, "origin": Origin.SETTING.value}
        if not self._waited:  # the normal state until synchronous_standby_names is set
            report("saves do not wait for the stores yet", level="warning", **facts)
        else:
            report("saves no longer wait for the stores", level="error", **facts)


class WatchDeps(Protocol):
    """The fields of the leader's `LeaderContext` that `PrimaryWatch` needs."""

    @property
    def clock(self) -> Clock: ...
    @property
    def report(self) -> Report:
        """Return the function that writes an event to the server's log."""

    @property
    def commit_log(self) -> CommitLog:
        """Return the object that logs when commits stop waiting for the stores, and when they wait again."""

    @property
    def feed(self) -> LeaderFeed:
        """Return the holder of the leader's newest status in this process."""

    @property
    def stores(self) -> Mapping[str, ObjectStore]:
        """Return the deployment's object stores by name."""

    @property
    def keyring(self) -> Keyring:
        """Return the keys that encrypt and decrypt the stored objects."""


class PrimaryWatch:
    """Queries the primary every second while the leader runs, and has its settings stored when they change."""

    def __init__(
        self, primary: PrimaryAddress, deps: WatchDeps, *, sync: bool, system_identifier: int, line: int
    ) -> None:
        """Prepare to query the primary during an epoch on ``line``, without connecting yet.

        ``sync`` says that commits are meant to wait for this server.
        """
        self._link = PrimaryLink(
            primary, deps.clock, f"{primary.application_name} watch", system_identifier, timeline_of(line)
        )
        self.asked = asyncio.Event()  # is set by each answer that shows a process that needs the beacon
        self.on_state: Callable[[PrimaryState], None] = lambda _: None
        self.wal_end = 0  # the protected primary's last known position
        self._checker: int | None = None
        self._us = primary.application_name
        self._deps = deps
        self._sync = sync
        self._system_identifier = system_identifier
        self._problems: tuple[Finding, ...] = ()
        self._lags = AgentLags()
        self._positions = AwaitedPositions()
        self._agents: tuple[AgentLink, ...] | None = None
        self._guard: str | None = None
        self._answered_at: float | None = None
        self._since: float | None = None  # since when the problems are the same
        self._clock_ahead_s = 0.0
        self._error = ""
        self._started = ""
        # Pairs of the primary's time and its WAL's end, which our slot has not passed yet.
        self._wal_ends: deque[tuple[datetime, int]] = deque(maxlen=_WAL_ENDS)
        self._passed = ("", 0)  # the newest such pair that the slot has passed
        documents = StoredDocuments(deps.stores, deps.keyring, deps.clock, DOCUMENT_KIND)
        self._settings = SettingsRecorder(primary.dsn, documents, deps.clock, deps.report, system_identifier, line)

    async def run(self) -> None:
        """Query the primary every second, and run the recorder of its settings, until cancelled.

        All errors are only logged: an error here must not end the protection.
        """
        recorder = asyncio.create_task(self._settings.run())
        try:
            while True:
                try:
                    answered = await self.poll()
                except Exception as error:  # noqa: BLE001 - an error here must not end the protection
                    answered = False
                    self._failed(f"{type(error).__name__}: {error}")
                await self._deps.clock.sleep(PERIOD_S if answered else _RECONNECT_S)
        finally:
            self._link.close()
            await cancel_and_wait(recorder)

    def _failed(self, error: str) -> None:
        """Keep an unexpected error of a query for the beacon, and log it unless it repeats the last one."""
        if error != self._error:
            self._deps.report(
                "unknown whether saves wait for the stores", level="error", reason=error, origin=Origin.DATABASE.value
            )
        self._error = error

    async def poll(self) -> bool:
        """Query the primary once, and pass the answer to the beacon, the monitoring and the recorder of settings.

        Returns whether the primary answered.
        """
        try:
            answer = await self._link.ask()
        except ThreefoldError as error:
            self._error = error.message
            return False
        now = self._deps.clock.monotonic()
        state = replace(answer.state, lags_s=self._lags.observe(answer.state.senders, now))
        if (awaited := self._deps.feed.awaited_agents) is not None:
            state = replace(state, agents=awaited)
        found = problems(state, sync=self._sync, us=self._us, expected=self._system_identifier)
        waited_for = awaited_standbys(state, found, self._us) if answer.wal_end else ()
        self._positions.observe(waited_for, state.senders, answer.wal_end or 0)
        self._agents, self._guard = state.agent_links, state.guard
        self._started = answer.started
        if self._since is None or found != self._problems:
            self._since = now
        self._problems, self._answered_at, self._error = found, now, ""
        self._clock_ahead_s = round((answer.clock - self._deps.clock.now()).total_seconds(), 1)
        if not answer.state.in_recovery:
            self._settings.saw(answer.loaded)
        self._deps.feed.slot_measured(answer.slot_bytes, now)
        self._deps.feed.archives = answer.archiver != "off"
        self._deps.commit_log.observe(found, self._deps.report)
        self._note_wal_end(answer)
        self.on_state(state)
        if answer.checker not in {None, self._checker}:
            self._deps.feed.checks_asked_at = now
        self._checker = answer.checker
        if answer.asked:
            self.asked.set()
        return True

    def _note_wal_end(self, answer: PrimaryAnswer) -> None:
        """Track the newest time, by the primary's clock, up to which the log has all of the primary's WAL.

        Each answer gives a time and the end of the WAL at that time. The pair counts once our replication slot has
        passed that LSN. After a disaster, it proves that a moment after the log's last record was idle, and not lost.
        """
        if (
            answer.wal_end is None
            or answer.slot_bytes is None
            or answer.state.system_identifier != self._system_identifier
        ):
            return
        self.wal_end = answer.wal_end
        self._wal_ends.append((answer.clock, answer.wal_end))
        while self._wal_ends and self._wal_ends[0][1] <= answer.wal_end - answer.slot_bytes:
            at, end = self._wal_ends.popleft()
            self._passed = at.isoformat(), end

    def report(self, now: float) -> CommitReport:
        """Summarise the primary's latest answers for the leader's beacon: above all, whether commits wait."""
        return CommitReport(
            problems=self._problems,
            answered_s=None if self._answered_at is None else round(now - self._answered_at, 1),
            since_s=None if self._since is None else round(now - self._since, 1),
            clock_ahead_s=self._clock_ahead_s,
            error=self._error,
            wal_end_at=self._passed[0],
            wal_end=self._passed[1],
            agents=self._agents,
            guard=self._guard,
            started=self._started,
            files_confirmed=self._positions.confirmed,
        )
