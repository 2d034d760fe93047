"""Monitors one site's PostgreSQL: its host, its process, queries, an occasional commit, and its disk.

Each host of the site's connection string has a `PostgresMonitor`. `SiteMonitor` reports the one that represents the
site.

The probes, their interval, and their cost for the monitored server:

- *An SSLRequest* (protect/sites/postgres_probe.py) every second, and twice a second while any probe fails. It costs a
  child process of the postmaster that lives for about a millisecond.
- *A query* twice a second, over a persistent connection. It reads no table. If the query is not answered within
  `_CONNECTION_TIMEOUT_S`, a new connection replaces the old one. The old one is closed, unless the remote kernel still
  acknowledges data on it, which proves that the host runs (monitoring_session.py).
- *A commit* every `write_period_s`, over a second connection, and only if `may_write` allows it: on the server that the
  DRaaS server streams from, never on an old primary that has come back. The commit is an empty logical message
  (invariant 10) and waits for replication like every commit. It has no timeout; instead a further connection asks what
  it waits for, which distinguishes unavailable stores from a failing disk.
- *The disk space*, if the data directory is on this machine.

All durations are measured in awake time (site_detector.py).
"""

from __future__ import annotations

import asyncio
import shutil
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import replace
from math import ceil
from pathlib import Path
from typing import Any, Final

import psycopg

from threefold.features.failover.detection.last_reply import LastReply
from threefold.features.failover.detection.monitoring_session import MonitoringSession, ServerState, SessionFailed
from threefold.kernel.clock import Clock
from threefold.postgres.hosts import split
from threefold.protect.sites.monitor_report import PostgresObservation, ProbeResult, ServerCondition, WriteWait
from threefold.protect.sites.postgres_probe import PostgresProbe

QUERY_INTERVAL_S: Final = 0.5
_SSL_REQUEST_INTERVAL_S: Final = 1.0
_SSL_REQUEST_FAST_INTERVAL_S: Final = 0.5
WRITE_INTERVAL_S: Final = 10.0
_QUERY_TIMEOUT_S: Final = 1.5
_HOST_TIMEOUT_S: Final = 2.0
# An SSLRequest takes two round trips, and a second more for each lost packet: a slow network must not look like a
# stopped postmaster.
_PROCESS_TIMEOUT_S: Final = 8.0
_WRITE_TIMEOUT_S: Final = 3.0
_CONNECTION_TIMEOUT_S: Final = 5.0
# The connection sends a keepalive every second.
_MAX_ACK_AGE_S: Final = 2.5
_MAX_CONCURRENT_SSL_REQUESTS: Final = 4
_DISK_INTERVAL_S: Final = 5.0
_SKIPPED_QUERIES: Final = 20
_TICK_S: Final = 0.1
# Wait events of PostgreSQL ("The Statistics Collector", table of wait events).
_DISK_WAIT_TYPES: Final = frozenset({"IO"})
_STORES_WAIT_EVENT: Final = "SyncRep"


class PostgresMonitor:
    """Probes one PostgreSQL server continuously, and keeps the latest result of each probe.

    `run` probes until it is cancelled, and raises nothing. `seen` returns the current results at any time.
    """

    def __init__(
        self,
        dsn: str,
        clock: Clock,
        at: Callable[[], float],
        *,
        data_dir: Path | None = None,
        may_write: Callable[[ServerState], bool] = lambda _: False,
        write_period_s: float = WRITE_INTERVAL_S,
    ) -> None:
        """Set up the probes of the server at ``dsn``.

        ``at`` returns the awake time. ``data_dir`` is given only if it is on this machine. ``may_write`` decides
        whether a test commit is allowed on a server in that state, and a ``write_period_s`` of 0 turns these commits
        off.
        """
        self._dsn = dsn
        self._server = PostgresProbe(dsn)
        self._clock = clock
        self._at = at
        self._data_dir = data_dir
        self._may_write = may_write
        self._write_period = write_period_s
        self._host = LastReply(_HOST_TIMEOUT_S)
        self._process = LastReply(_PROCESS_TIMEOUT_S, no_s=_HOST_TIMEOUT_S)  # one reset, then silence: not a refusal
        self._sql = LastReply(_QUERY_TIMEOUT_S)
        self._write = LastReply(write_period_s + _WRITE_TIMEOUT_S)
        self._condition = ServerCondition.UNKNOWN
        self._state: ServerState | None = None
        self._system_identifier: int | None = None
        self._answers = 0
        self._moves = 0  # how often the session of the queries has left its database
        self._sql_ms: float | None = None
        self._writing_since: float | None = None
        self._waits = WriteWait.NOTHING
        self._disk: tuple[float, float] | None = None
        self._details: dict[str, str] = {}
        self._ssl_requests: set[asyncio.Task[None]] = set()
        self._session: MonitoringSession | None = None
        # A session whose query was not answered, but whose connection the remote kernel still acknowledges.
        self._replaced: tuple[MonitoringSession, asyncio.Task[ServerState]] | None = None
        self.expected: int | None = None  # the system identifier of the protected primary

    async def run(self) -> None:
        """Run the four probes until cancelled: SSLRequests, queries, test commits and the disk space."""
        async with asyncio.TaskGroup() as group:
            for loop in (self._ssl_request_loop(), self._queries(), self._writes(), self._disks()):
                group.create_task(loop)

    def seen(self) -> PostgresObservation:
        """Return the current results of all probes of this server, for the monitor's report."""
        self._check_acknowledged()
        at = self._at()
        sql, write = self._sql.result(at), self._write.result(at)
        if self._writing_since is not None and at - self._writing_since > _WRITE_TIMEOUT_S:
            write = ProbeResult.SILENT
        elif write is ProbeResult.SILENT:
            write = ProbeResult.UNKNOWN  # no commit is in progress
        state = self._state
        return PostgresObservation(
            host=self._host.result(at),
            process=self._process.result(at),
            sql=sql,
            write=write,
            host_age_s=self._host.ok_age(at),
            sql_age_s=self._sql.ok_age(at),
            write_age_s=self._write.ok_age(at),
            sql_ms=self._sql_ms,
            answers=self._answers,
            condition=self._condition if sql in {ProbeResult.OK, ProbeResult.REFUSED} else ServerCondition.UNKNOWN,
            waits=self._waits if write is ProbeResult.SILENT else WriteWait.NOTHING,
            disk_free=self._disk[0] if self._disk else None,
            disk_size=self._disk[1] if self._disk else None,
            timeline=state.timeline if state is not None else None,
            system_identifier=self._system_identifier,
            detail="; ".join(dict.fromkeys(detail for detail in self._details.values() if detail)),
        )

    # --- SSLRequest ---

    async def _ssl_request_loop(self) -> None:
        """Probe the host and the postmaster with an SSLRequest every second, or twice as often during a fault."""
        try:
            while True:
                self._start_ssl_request()
                calm = self._is_healthy() or self._is_unused()
                await self._clock.sleep(_SSL_REQUEST_INTERVAL_S if calm else _SSL_REQUEST_FAST_INTERVAL_S)
        finally:
            for task in self._ssl_requests:
                task.cancel()

    def _start_ssl_request(self) -> None:
        """Send one SSLRequest in the background, unless too many earlier ones are still unanswered."""
        if len(self._ssl_requests) < _MAX_CONCURRENT_SSL_REQUESTS:
            task = asyncio.create_task(self._send_ssl_request())
            self._ssl_requests.add(task)
            task.add_done_callback(self._ssl_requests.discard)

    async def _send_ssl_request(self) -> None:
        """Send one SSLRequest, and record what its reply shows about the host and the postmaster."""
        started = self._at()
        self._host.ask(started)
        self._process.ask(started)

        def opened() -> None:
            """Record that the host answers once it accepts the connection: the postmaster may never reply."""
            self._host.answer(ProbeResult.OK, started=started, at=self._at())

        task = asyncio.create_task(self._server.send(opened))
        if not await self._within(task, _CONNECTION_TIMEOUT_S, started, end=task.cancel):
            return
        reply, at = task.result(), self._at()
        self._host.answer(reply.host, started=started, at=at)
        self._process.answer(reply.process, started=started, at=at)
        self._details["process"] = reply.detail

    def _is_healthy(self) -> bool:
        """Tell whether the server currently answers both queries and new connections."""
        at = self._at()
        return self._sql.result(at) is ProbeResult.OK and self._process.result(at) is ProbeResult.OK

    def _is_unused(self) -> bool:
        """Tell whether this address refuses connections and has never had a server, as at a cold recovery site.

        "Never" means since the monitor began.
        """
        at = self._at()
        return self._process.ok_age(at) is None and self._process.result(at) is ProbeResult.REFUSED

    # --- SQL ---

    async def _queries(self) -> None:
        """Query the server twice a second until cancelled. After a failure, record its cause and connect again."""
        try:
            while True:
                try:
                    await self._query()
                except SessionFailed as error:
                    at = self._at()
                    refused = error.condition is not ServerCondition.UNKNOWN
                    self._condition = error.condition
                    self._sql.answer(ProbeResult.REFUSED if refused else ProbeResult.FAILED, started=at, at=at)
                    self._details["sql"] = error.detail
                    self._start_ssl_request()
                    await self._close_session()
                    await self._wait_after_rejection()
                    await self._wait_while_unused()
                await self._drop_replaced()
                await self._clock.sleep(QUERY_INTERVAL_S)
        finally:
            await self._close_session()
            await self._drop_replaced(anyway=True)

    async def _query(self) -> None:
        """Send one query over the current or a new connection, and record the answer if it comes in time.

        Raises SessionFailed.
        """
        started = self._at()
        began = self._clock.monotonic()
        self._sql.ask(started)
        if self._session is None:
            opening = asyncio.create_task(MonitoringSession.open(self._dsn, self._server))
            if not await self._within(opening, _CONNECTION_TIMEOUT_S, started, end=opening.cancel):
                return
            self._session = opening.result()
        session = self._session
        query = asyncio.create_task(session.state())

        def leave() -> None:
            """Give up on an unanswered query: set its session aside if it proves that the host runs, or else cut it.

            The proof is that the remote kernel still acknowledges data on the connection. Only one session is set
            aside.
            """
            age = session.acknowledged_s()
            if age is not None and age <= _MAX_ACK_AGE_S and self._replaced is None:
                self._replaced, self._session = (session, query), None
            else:
                session.cut()

        if await self._within(query, _CONNECTION_TIMEOUT_S, started, end=leave):
            self._answered(session, query.result(), started, began)
            if session.gives_way:
                self._moves += 1
                await self._close_session()
        elif self._session is session:
            await self._close_session()

    async def _close_session(self) -> None:
        """Close the session that is used for queries, so that the next query opens a new one."""
        session, self._session = self._session, None
        if session is not None:
            await session.close()

    async def _drop_replaced(self, *, anyway: bool = False) -> None:
        """Close the session that was set aside with an unanswered query, once it is no longer needed.

        It is needed while there is no new session and it still proves that the host runs; ``anyway`` overrides that. If
        its query has been answered by now and there is no new session, it is used for queries again.
        """
        if self._replaced is None:
            return
        session, query = self._replaced
        age = session.acknowledged_s()
        lives = age is not None and age <= 2 * _MAX_ACK_AGE_S
        if lives and not query.done() and self._session is None and not anyway:
            return
        self._replaced = None
        if query.done() and not query.cancelled() and query.exception() is None and self._session is None:
            self._session = session
            return
        session.cut()
        await asyncio.wait({query}, timeout=_TICK_S)
        _ignore_exception(query)
        await session.close()

    def _check_acknowledged(self) -> None:
        """Record a recent TCP acknowledgement on the monitor's connection as a reply of the host."""
        session = self._replaced[0] if self._replaced is not None else self._session
        age = session.acknowledged_s() if session is not None else None
        if age is not None and age <= _MAX_ACK_AGE_S:
            at = self._at() - age
            self._host.answer(ProbeResult.OK, started=at, at=at)

    async def _wait_after_rejection(self) -> None:
        """Wait after a rejected login: two attempts a second would fill the server's log."""
        times = {ServerCondition.FULL: 1, ServerCondition.SHUT_TO_US: 30}.get(self._condition, 0)
        for _ in range(times):
            await self._clock.sleep(1.0)
            at = self._at()
            if self._process.result(at) is not ProbeResult.OK:
                return
            self._sql.answer(ProbeResult.REFUSED, started=at, at=at)

    async def _wait_while_unused(self) -> None:
        """Skip queries for a while at an address where no server has run, while the SSLRequests are still refused."""
        for _ in range(_SKIPPED_QUERIES):
            if self._answers or self._condition is not ServerCondition.UNKNOWN or not self._is_unused():
                return
            at = self._at()
            self._sql.answer(ProbeResult.FAILED, started=at, at=at)
            await self._clock.sleep(QUERY_INTERVAL_S)

    def _answered(self, session: MonitoringSession, state: ServerState, started: float, began: float) -> None:
        """Record the answer to a query: the server's state, and how long the query took.

        An answer from another database system than the expected one counts as a refusal. ``started`` is when the query
        began in awake time, and ``began`` the same on the monotonic clock.
        """
        at = self._at()
        self._system_identifier, self._state = session.system_identifier, state
        self._details["sql"] = ""
        known = session.system_identifier
        if self.expected is not None and known is not None and known != self.expected:
            self._condition = ServerCondition.FOREIGN
            self._sql.answer(ProbeResult.REFUSED, started=started, at=at)
            return
        self._condition = ServerCondition.STANDBY if state.standby else ServerCondition.SERVING
        self._answers += 1
        self._sql_ms = round((self._clock.monotonic() - began) * 1000, 1)
        self._sql.answer(ProbeResult.OK, started=started, at=at)

    # --- a commit ---

    async def _writes(self) -> None:
        """Make test commits whenever they are allowed, and connect again after a failure, until cancelled."""
        while self._write_period > 0:
            await self._clock.sleep(min(1.0, self._write_period))
            if not self._writable():
                continue
            try:
                await self._commits()
            except SessionFailed:
                continue

    def _writable(self) -> bool:
        """Tell whether a test commit is allowed now: the server answers as a primary, and ``may_write`` agrees."""
        state, well = (
            self._state,
            self._sql.result(self._at()) is ProbeResult.OK and self._condition is ServerCondition.SERVING,
        )
        return well and state is not None and self._may_write(state)

    async def _commits(self) -> None:
        """Commit repeatedly over one connection while commits are allowed. Raises SessionFailed."""
        moves = self._moves
        opening = asyncio.create_task(MonitoringSession.open(self._dsn, self._server))
        if not await self._within(opening, _CONNECTION_TIMEOUT_S, self._at(), end=opening.cancel):
            return
        session = opening.result()
        try:
            while self._writable():
                await self._commit(session)
                if not await self._stays_during_pause(moves):
                    return
        finally:
            self._writing_since, self._waits = None, WriteWait.NOTHING
            await session.close()

    async def _stays_during_pause(self, moves: int) -> bool:
        """Wait until the next test commit is due, or return False as soon as its session has to leave its database.

        It leaves together with the session of the queries, which asks the server about that. ``moves`` is how
        often that one had left when this one was opened.
        """
        steps = ceil(self._write_period)
        for _ in range(steps):
            await self._clock.sleep(self._write_period / steps)
            if self._moves != moves:
                return False
        return True

    async def _commit(self, session: MonitoringSession) -> None:
        """Make one test commit and record its result. While it hangs, find out what it waits for.

        The commit has no timeout. Raises SessionFailed if it fails.
        """
        started = self._writing_since = self._at()
        self._write.ask(started)
        task = asyncio.create_task(session.write())
        try:
            while not (await asyncio.wait({task}, timeout=1.0))[0]:
                if self._at() - started > _WRITE_TIMEOUT_S / 2:
                    self._waits = await self._waiting_for(session.pid)
            await task
            self._write.answer(ProbeResult.OK, started=started, at=self._at())
            self._details["write"] = ""
        except psycopg.Error as error:
            self._write.answer(ProbeResult.FAILED, started=started, at=self._at())
            self._details["write"] = f"a commit failed: {error.diag.message_primary or type(error).__name__}"
            raise SessionFailed(ServerCondition.UNKNOWN, "") from None
        finally:
            self._writing_since = None
            if not task.done():
                session.cut()
                await asyncio.gather(task, return_exceptions=True)

    async def _waiting_for(self, pid: int) -> WriteWait:
        """Find out whether the test commit of backend ``pid`` waits for the stores, the disk or something else.

        A new connection is used, because the others may be busy. If that connection fails, the last finding is
        returned.
        """
        opening = asyncio.create_task(MonitoringSession.open(self._dsn, self._server))
        try:
            if not await self._within(opening, _CONNECTION_TIMEOUT_S, self._at(), end=opening.cancel):
                return self._waits
            session = opening.result()
            query = asyncio.create_task(session.wait_of(pid))
            answered = await self._within(query, _CONNECTION_TIMEOUT_S, self._at(), end=session.cut)
            found = query.result() if answered else ("", "")
            await session.close()
        except SessionFailed:
            return self._waits
        kind, event = found
        if event == _STORES_WAIT_EVENT:
            return WriteWait.STORES
        if kind in {"", "Client"}:
            return WriteWait.NOTHING  # the server is executing it, or the answer is on its way
        return WriteWait.DISK if kind in _DISK_WAIT_TYPES or "WAL" in event else WriteWait.OTHER

    # --- the disk ---

    async def _disks(self) -> None:
        """Measure the free space of the data directory every five seconds, if the directory is on this machine."""
        while self._data_dir is not None:
            with suppress(OSError):
                self._disk = await asyncio.to_thread(_disk, self._data_dir)  # may block: one call at a time
            await self._clock.sleep(_DISK_INTERVAL_S)

    async def _within(
        self, task: asyncio.Task[Any], seconds: float, started: float, *, end: Callable[[], object]
    ) -> bool:
        """Wait for ``task`` for ``seconds`` of awake time since ``started``; if it is not done then, call ``end``.

        Returns whether it is done, with a result or an exception.
        """
        try:
            while not task.done() and self._at() - started <= seconds:
                await asyncio.wait({task}, timeout=_TICK_S)
            if task.done():
                return True
        finally:
            if not task.done():
                end()
                await asyncio.wait({task}, timeout=_TICK_S)
                _ignore_exception(task)
        return False


def _ignore_exception(task: asyncio.Task[Any]) -> None:
    """Mark the task's exception as retrieved, which prevents a warning of asyncio: its result is not needed."""
    task.add_done_callback(lambda done: done.cancelled() or done.exception())


def _disk(data_dir: Path) -> tuple[float, float]:
    """Return the free and the total bytes of the file system of the data or of the WAL, whichever has less free.

    Raises OSError.
    """
    usages = [shutil.disk_usage(data_dir)]
    with suppress(OSError):
        usages.append(shutil.disk_usage(data_dir / "pg_wal"))  # often on a separate disk
    fullest = min(usages, key=lambda usage: usage.free)
    return float(fullest.free), float(fullest.total)


class SiteMonitor:
    """Monitors the PostgreSQL of one site, which may have several hosts.

    ``monitor_of`` builds the monitor for the connection string of one host.
    """

    def __init__(self, dsn: str, monitor_of: Callable[[str], PostgresMonitor]) -> None:
        """Build one monitor for each host in ``dsn``. The first host counts as the primary at the start."""
        hosts = split(dsn)
        self._monitors = [monitor_of(each.dsn) for each in hosts] if len(hosts) > 1 else [monitor_of(dsn)]
        self._primary = 0  # the host that last took writes
        self._counted = [0] * len(self._monitors)
        self._answers = 0  # queries that each host answered while it represented the site; the sum only grows

    def expect(self, system_identifier: int) -> None:
        """Tell the monitors which database system is protected, so that they report any other one as foreign."""
        for monitor in self._monitors:
            monitor.expected = system_identifier

    async def run(self) -> None:
        """Probe every host of the site until cancelled."""
        async with asyncio.TaskGroup() as group:
            for monitor in self._monitors:
                group.create_task(monitor.run())

    def seen(self) -> PostgresObservation:
        """Return the observation of the host that currently represents the site, normally its primary."""
        hosts = [monitor.seen() for monitor in self._monitors]
        index = representative(hosts, self._primary)
        if hosts[index].condition is ServerCondition.SERVING:
            self._primary = index
        self._answers += hosts[index].answers - self._counted[index]
        self._counted = [each.answers for each in hosts]
        return replace(hosts[index], answers=self._answers)


def representative(hosts: Sequence[PostgresObservation], primary: int) -> int:
    """Choose the host whose observation represents the whole site, and return its index.

    It is the writable host with the newest timeline. Without one, it is the last known ``primary`` while that runs, and
    otherwise the host that answers best. So a site is lost only when all of its hosts are: a replica that answers may
    still be promoted by its own cluster.
    """

    def rank(index: int) -> tuple[int, bool, bool, bool, bool]:
        """Return the sort key of a host: a writable one with a newer timeline is best, then one that still runs."""
        seen, last = hosts[index], index == primary
        ours = seen.condition is not ServerCondition.FOREIGN
        runs = ours and ProbeResult.OK in {seen.process, seen.sql}
        writable = seen.condition is ServerCondition.SERVING or (last and runs and seen.sql is not ProbeResult.OK)
        return (seen.timeline or 0) if writable else 0, runs and last, runs, ours and seen.host is ProbeResult.OK, last

    return max(range(len(hosts)), key=rank)
