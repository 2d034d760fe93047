"""Finds the primary among the hosts of a connection string, by asking all of them at the same time.

libpq tries one host after the other, so a host that hangs delays every connection, and it does not notice a second
writable server. Here each host has a task and a connection of its own, and host_choice.py decides. With one host there
is nothing to choose, and only `survey` asks it.

Each host is asked for its role, cluster and timeline. A server whose sessions are used up still accepts replication
connections, and commits wait for ours. So a host that refuses a session is asked over a replication connection.
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import Callable, Coroutine
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from typing import Any, Final, Self, TypeVar

import psycopg
from psycopg import pq
from psycopg.conninfo import conninfo_to_dict, make_conninfo

from threefold.kernel.clock import SystemClock
from threefold.kernel.errors import BadInput, ThreefoldError, Unavailable
from threefold.kernel.process.tasks import cancel_and_wait
from threefold.postgres import maintenance, server_errors
from threefold.postgres.conninfo import checked_conninfo
from threefold.postgres.direct_query import result_of
from threefold.postgres.dns import with_addresses
from threefold.postgres.host_choice import Host, HostRole, HostState, Superseded, choose, choose_sole, writable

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


SURVEY_S: Final = 3.0
_CONNECT_S: Final = 10.0
_GRACE_S: Final = 0.2  # how long the other hosts may still take to answer, once one is writable
_PROMOTION_S: Final = 5.0
_REFRESH_S: Final = 2.0
_POLL_S: Final = 0.2
_REJECTED_PAUSE_S: Final = 5.0  # each rejected login is a line in the server's log
_LISTS: Final = {"host": "PGHOST", "hostaddr": "PGHOSTADDR", "port": "PGPORT"}

T = TypeVar("T")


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
        return HostState(self._host, HostRole.UNKNOWN, error=error)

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
        role = HostRole.REPLICA if in_recovery == "t" else HostRole.WRITABLE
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
        return HostState(
            self._host, HostRole.WRITABLE if standby == "off" else HostRole.REPLICA, int(system_id), int(timeline)
        )

    async def _conninfo(self, **more: str) -> str:
        """Return the host's connection string, with the additional connection parameters ``more``."""
        return await with_addresses(checked_conninfo(self._host.dsn, application_name=_APPLICATION, **more))


async def _row(pg: pq.abc.PGconn, query: str) -> list[str]:
    """Return the first row of a query as text, with "" for NULL. Raises psycopg.OperationalError if it fails."""
    result = await result_of(pg, query)
    if result.status != pq.ExecStatus.TUPLES_OK:
        raise psycopg.OperationalError(result.get_error_message())
    return [(result.get_value(0, column) or b"").decode() for column in range(result.nfields)]


def split(dsn: str) -> list[Host]:
    """Split a connection string into its hosts, in order, each with a connection string of its own.

    PGHOST, PGHOSTADDR and PGPORT apply unless ``dsn`` sets that parameter or names a service. Raises BadInput if
    ``dsn`` is malformed.
    """
    checked_conninfo(dsn)
    given = {name: str(value) for name, value in conninfo_to_dict(dsn).items() if value is not None}
    inherited = {} if "service" in given else os.environ
    lists = {
        name: value.split(",") for name, env in _LISTS.items() if (value := given.get(name, inherited.get(env, "")))
    }
    count = max(len(lists.get("host", [""])), len(lists.get("hostaddr", [""])))
    if len(lists.get("port", ())) == 1:
        lists["port"] *= count
    if any(len(values) != count for values in lists.values()):
        raise BadInput(
            "the lists of hosts, addresses and ports in the dsn differ in length",
            hint="give one port for all hosts or one for each, and no hostaddr or one for each",
        )
    places = [{name: values[index] for name, values in lists.items()} for index in range(count)]
    return [Host(_name(each), make_conninfo(**given | each | {"target_session_attrs": "any"})) for each in places]


def has_several(dsn: str) -> bool:
    """Return whether the connection string, with libpq's environment variables, names more than one host.

    Raises BadInput if ``dsn`` is malformed.
    """
    lists = checked_conninfo(dsn), *(os.environ.get(name, "") for name in _LISTS.values())
    return any("," in each for each in lists) and len(split(dsn)) > 1


def as_primary(dsn: str) -> str:
    """Return ``dsn`` with the option that makes libpq refuse the connection if the server is a replica."""
    return make_conninfo(dsn, target_session_attrs="primary")


def asks_for_standby(dsn: str) -> bool:
    """Return whether ``dsn`` names a replica on purpose, by its ``target_session_attrs``."""
    return conninfo_to_dict(dsn).get("target_session_attrs") in {"standby", "read-only"}


async def survey(dsn: str, *, timeout_s: float = SURVEY_S) -> list[HostState]:
    """Ask all hosts of ``dsn`` at the same time, and return the state of each, after ``timeout_s`` at the latest.

    A host that fails has an unknown role. Raises BadInput only for an invalid ``dsn``.
    """
    async with HostWatch(dsn, timeout_s=timeout_s) as watch:
        await watch.until(lambda: watch.complete)
        return watch.states


async def primary_dsn(
    dsn: str, *, timeout_s: float = _CONNECT_S, system_id: int | None = None, timeline: int = 0
) -> str:
    """Find the primary among the hosts of ``dsn``, and return a connection string for that server alone.

    A ``dsn`` with one host is returned unchanged. A silent host is not waited for, unless the writable one is of
    another cluster or a former primary. ``system_id``, ``timeline`` and the errors are those of `choose`.
    """
    if not has_several(dsn):
        return dsn
    async with HostWatch(dsn, timeout_s=timeout_s) as watch:
        await watch.until(lambda: watch.complete or watch.has_primary(system_id, timeline))
        await watch.until(lambda: watch.complete, _GRACE_S)
        return as_primary(choose(watch.states, system_id, timeline).host.dsn)


async def next_primary_dsn(dsn: str, system_id: int | None, timeline: int) -> str:
    """Find the primary for a standby that commits wait for, and return a connection string for that server alone.

    Unlike `primary_dsn`, this waits a while for a promotion if there is no primary, and returns as soon as there is
    one. The answer may be a primary that was deposed just now, so the caller works within `unless_superseded`.
    """
    if not has_several(dsn):
        return dsn
    async with HostWatch(dsn) as watch:
        await watch.until(lambda: watch.has_primary(system_id, timeline), _PROMOTION_S)
        await watch.until(lambda: watch.complete or watch.has_primary(system_id, timeline))
        return as_primary(choose(watch.states, system_id, timeline).host.dsn)


async def sole_primary_dsn(dsn: str, *, timeout_s: float = _CONNECT_S) -> str:
    """Find the only writable host for a command that writes, and return a connection string for it alone.

    Unlike `primary_dsn`, this waits up to `SURVEY_S` for slow hosts, and raises SeveralWritable if more than one
    accepts writes.
    """
    if not has_several(dsn):
        return dsn
    async with HostWatch(dsn, timeout_s=timeout_s) as watch:
        await watch.until(lambda: watch.complete, SURVEY_S)
        await watch.until(lambda: watch.complete or watch.has_primary())
        return as_primary(choose_sole(watch.states).host.dsn)


def login_dsn(dsn: str) -> str:
    """Return a connection string for the one host on which to try the login that a person has entered.

    That is the primary, or else a host that rejects the login, so that a connection to it shows why. The function
    blocks, also in an event loop's thread. Raises BadInput, Unavailable or SeveralWritable.
    """
    if not has_several(dsn):
        return dsn
    with ThreadPoolExecutor(1) as pool:
        return as_primary(pool.submit(asyncio.run, _login_host(dsn)).result().dsn)


async def _login_host(dsn: str) -> Host:
    """Ask all hosts, and return the only writable one or, without any, the first that rejects the login."""

    def rejecting() -> list[Host]:
        """Return the hosts that have rejected the login so far."""
        return [each.host for each in watch.states if isinstance(each.error, BadInput)]

    async with HostWatch(dsn) as watch:
        await watch.until(lambda: watch.complete or watch.has_primary() or bool(rejecting()))
        await watch.until(lambda: watch.complete or watch.has_primary(), SURVEY_S)
        await watch.until(lambda: watch.complete, _GRACE_S)
        return rejecting()[0] if rejecting() and not watch.has_primary() else choose_sole(watch.states).host


async def wait_for_successor(dsn: str, system_id: int, timeline: int) -> HostState:
    """Wait until a server of the cluster is writable on a later timeline than ``timeline``, and return its state.

    With only one host in ``dsn``, this waits until it is cancelled.
    """
    if not has_several(dsn):
        await asyncio.Event().wait()
    async with HostWatch(dsn) as watch:
        await watch.until(lambda: watch.has_primary(system_id, timeline + 1))
        return choose(watch.states, system_id)


async def unless_superseded(work: Coroutine[Any, Any, T], dsn: str, system_id: int, timeline: int) -> T:
    """Run ``work``, which uses the primary of ``timeline``, and return its result unless another host is promoted.

    After such a promotion, this cancels ``work`` and raises Superseded.
    """
    if not has_several(dsn):
        return await work
    working, watching = asyncio.create_task(work), asyncio.create_task(wait_for_successor(dsn, system_id, timeline))
    try:
        await asyncio.wait({working, watching}, return_when=asyncio.FIRST_COMPLETED)
        if working.done():
            return working.result()
        raise Superseded(watching.result())
    finally:
        await cancel_and_wait(working, watching)


class HostWatch:
    """Asks each host of a connection string for its state, again and again, while the ``async with`` block runs.

    ``timeout_s`` is the time limit for each answer.
    """

    def __init__(self, dsn: str, *, timeout_s: float = _CONNECT_S) -> None:
        """Split ``dsn`` into its hosts. They are asked only once the ``async with`` block is entered."""
        self._hosts = split(dsn)
        self._timeout_s = timeout_s
        self._answers: dict[Host, HostState] = {}
        self._changed = asyncio.Event()
        self._tasks: list[asyncio.Task[None]] = []

    async def __aenter__(self) -> Self:
        """Start one background task for each host, which keeps asking that host for its state."""
        self._tasks = [asyncio.create_task(self._ask(host)) for host in dict.fromkeys(self._hosts)]
        for task in self._tasks:
            task.add_done_callback(lambda _: self._changed.set())
        return self

    async def __aexit__(self, *_: object) -> None:
        """Stop the tasks that ask the hosts, and wait until they have ended."""
        await cancel_and_wait(*self._tasks)

    @property
    def states(self) -> list[HostState]:
        """Return the last answer of each host, with an unknown role for a host that has not answered yet."""
        silent = Unavailable("no answer yet")
        return [self._answers.get(host) or HostState(host, HostRole.UNKNOWN, error=silent) for host in self._hosts]

    @property
    def complete(self) -> bool:
        """Return whether each host has answered, failed or timed out at least once."""
        return len(self._answers) == len(self._tasks)

    def has_primary(self, system_id: int | None = None, timeline: int = 0) -> bool:
        """Return whether a server of the cluster ``system_id`` (None: any) is writable on ``timeline`` or later."""
        return any(system_id in {None, each.system_id} and each.timeline >= timeline for each in writable(self.states))

    async def until(self, condition: Callable[[], bool], timeout_s: float | None = None) -> None:
        """Wait until ``condition`` holds or ``timeout_s`` has passed. It is checked whenever a host's state changes."""
        with suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                while not condition():
                    for task in self._tasks:
                        if task.done():
                            task.result()
                    self._changed.clear()
                    await self._changed.wait()

    async def _ask(self, host: Host) -> None:
        """Poll one host until cancelled, record its answers, and wake `until` when its state changes."""
        probe, clock = HostProbe(host), SystemClock()
        try:
            while True:
                before, state = self._answers.get(host), await probe.ask(self._timeout_s)
                self._answers[host] = state
                if state != before:
                    self._changed.set()
                pause_s = _POLL_S if probe.connected else 2 * _POLL_S
                await clock.sleep(_REJECTED_PAUSE_S if isinstance(state.error, BadInput) else pause_s)
        finally:
            probe.close()


class LastPrimary:
    """Remembers which host is the primary, for a program that takes only one host, such as a standby's walreceiver.

    The hosts are asked in the background, so that the caller never waits.
    """

    def __init__(self) -> None:
        self._dsn = ""
        self._found: HostState | None = None
        self._survey: asyncio.Task[None] | None = None

    def of(self, dsn: str) -> str | None:
        """Return the connection string of the host that was last seen as the primary, and start to look again.

        The caller calls this regularly. Returns None until a primary was found. Raises BadInput if ``dsn`` is
        malformed.
        """
        if not has_several(dsn):
            return dsn
        if dsn != self._dsn:
            self._dsn, self._found = dsn, None
        if self._survey is None or self._survey.done():
            self._survey = asyncio.create_task(self._refresh(dsn))
        return self._found.host.dsn if self._found else None

    async def _refresh(self, dsn: str) -> None:
        """Ask all hosts and remember the primary, or keep the last one if there is none.

        Then pause until the next time.
        """
        states, last = await survey(dsn), self._found
        if dsn == self._dsn:
            with suppress(ThreefoldError):
                self._found = choose(states, last.system_id, last.timeline) if last else choose(states)
        await SystemClock().sleep(_REFRESH_S)


def _name(place: dict[str, str]) -> str:
    """Format a host's connection parameters for messages, such as ``db1:5432`` or ``db1:5432 at 10.0.0.1``."""
    host, address = place.get("host"), place.get("hostaddr")
    name = host or address or "localhost"
    name = f"[{name}]" if ":" in name else name
    return f"{name}:{place.get('port') or 5432}" + (f" at {address}" if host and address and host != address else "")
