"""Disables in the copy's databases what connects to other servers, and proves that the copy cannot connect.

The recovery has disabled subscriptions, job libraries and archiving (recover/server_settings/outbound_connections.py).
The operating system does the rest where it can (sandbox.py). The measures here hold without it, and give the
application a clear error. They change the catalogs directly, so that no event trigger of the database runs.
"""

from __future__ import annotations

import asyncio
import os
import shlex
import socket
from collections.abc import Sequence
from contextlib import ExitStack, suppress
from typing import Final

import psycopg
from psycopg.conninfo import make_conninfo

from threefold.features.drill.drill_copy import PORT, Connection, DrillCopy, rows_of
from threefold.features.drill.drill_result import DrillCheck, Isolation
from threefold.features.drill.sandbox import Sandbox
from threefold.kernel.errors import NotFound
from threefold.kernel.output.sql_text import literal
from threefold.kernel.output.words import first_line
from threefold.recover.server_settings.outbound_connections import OutboundConnection

_ATTEMPT_S: Final = 2
_NO_RESPONSE: Final = "exit code 2"  # of pg_isready
_WRAPPERS: Final = "UPDATE pg_foreign_data_wrapper SET fdwhandler = 0"
_FUNCTIONS: Final = """\
UPDATE pg_proc p SET prolang = plpgsql.oid, probin = NULL,
    prosrc = 'BEGIN RAISE ''this function is disabled in a drill, because it can reach other servers''; END'
FROM pg_language plpgsql, pg_language own
WHERE plpgsql.lanname = 'plpgsql' AND own.oid = p.prolang
  AND (p.probin ~ '(^|/)(dblink|http|pg_net)$' OR (%s AND own.lanispl AND NOT own.lanpltrusted))"""
_PROGRAMS: Final = """\
DELETE FROM pg_auth_members WHERE roleid IN ('pg_execute_server_program'::regrole, 'pg_write_server_files'::regrole)"""
_IN_DATABASE: Final = (
    "Subscriptions are disabled and detached from their slots. Archiving is off.",
    (
        "Libraries for scheduled jobs and replication, such as pg_cron, are not loaded. After the recovery, no "
        "background worker can start."
    ),
    (
        "Foreign tables and the functions of dblink, http and pg_net raise an error. Only superusers may run "
        "programs or write files."
    ),
    (
        "The copy listens only on a socket in a private folder. A port on 127.0.0.1 leads to it only during an "
        "application check, and asks for a password."
    ),
)


def described(sandbox: Sandbox, found: Sequence[OutboundConnection] = ()) -> Isolation:
    """The measures that `disable_connections` and ``sandbox`` put in force, and their limits."""
    measures, limits = [], []
    if sandbox.seccomp:
        measures.append(
            "From its first start, a seccomp filter denies PostgreSQL and every program that it runs all connections "
            "and datagrams, over the network and to Unix sockets."
        )
    else:
        measures.append("Functions in untrusted languages raise an error.")
        limits.append(
            "This machine has no seccomp filters. A superuser's COPY PROGRAM and other extensions in C can connect to "
            "other servers."
        )
    if sandbox.limits_writes:
        measures.append("Landlock lets PostgreSQL and its programs write only in the drill's folder.")
    else:
        limits.append(
            "This machine has no Landlock. A superuser's code in the copy can write files that PostgreSQL's user may "
            "write, such as those of a mail spool."
        )
    limits.append("A superuser's code in the copy can read the files and signal the processes of PostgreSQL's user.")
    disabled = tuple(
        f"{each.kind} {each.name}{f' in database {each.database}' if each.database else ''}" for each in found
    )
    return Isolation((*measures, *_IN_DATABASE), (), disabled, tuple(limits))


async def disable_connections(copy: DrillCopy, sandbox: Sandbox) -> None:
    await copy.rows(_PROGRAMS)
    for database in copy.databases:
        async with copy.session(database) as connection:
            await connection.execute(_WRAPPERS)
            await connection.execute(_FUNCTIONS, (not sandbox.seccomp,))


async def prove(copy: DrillCopy, sandbox: Sandbox) -> tuple[DrillCheck, ...]:
    """Try from inside the copy, as a superuser, to reach listeners that this process opens."""
    if not sandbox.seccomp:
        return (DrillCheck("The copy cannot connect", None, "this machine cannot prevent a superuser's connections"),)
    folder = copy.workspace.sockets
    with ExitStack() as stack:
        tcp = stack.enter_context(socket.create_server(("127.0.0.1", 0)))
        unix = stack.enter_context(socket.create_server(str(folder / f".s.PGSQL.{PORT + 1}"), family=socket.AF_UNIX))
        os.chmod(unix.getsockname(), 0o777)  # noqa: S103, PTH101 - its folder is private
        by_tcp = _conninfo("127.0.0.1", tcp.getsockname()[1])
        attempts = [
            ("The copy cannot connect over TCP", tcp, _subscription(by_tcp)),
            ("The copy cannot connect to a Unix socket", unix, _subscription(_conninfo(str(folder), PORT + 1))),
        ]
        with suppress(NotFound):
            command = shlex.join([str(copy.server.binaries.program("pg_isready")), "-d", by_tcp])
            attempts.append(
                ("A program that the copy runs cannot connect", tcp, f"COPY (SELECT) TO PROGRAM {literal(command)}")
            )
        async with copy.session() as connection:
            return tuple([await _attempt(connection, *each) for each in attempts])


def _conninfo(host: str, port: int) -> str:
    return make_conninfo(host=host, port=port, user="drill", connect_timeout=_ATTEMPT_S)


def _subscription(conninfo: str) -> str:
    """A statement that connects, and that every PostgreSQL has."""
    return f"CREATE SUBSCRIPTION threefold_drill_probe CONNECTION {literal(conninfo)} PUBLICATION probe"


async def _attempt(connection: Connection, name: str, listener: socket.socket, statement: str) -> DrillCheck:
    """Passes only if the attempt was made and failed: one that ended earlier proves nothing."""
    listener.setblocking(False)
    arrived = []

    def accept() -> None:
        with suppress(BlockingIOError):
            listener.accept()[0].close()
            arrived.append(True)

    loop = asyncio.get_running_loop()
    loop.add_reader(listener, accept)
    answer, denied = "no error", False
    try:
        await rows_of(connection, statement)
    except psycopg.Error as error:
        answer = first_line(error)
        denied = isinstance(error, psycopg.errors.ConnectionFailure) or _NO_RESPONSE in str(error)
    finally:
        loop.remove_reader(listener)
    accept()
    if arrived:
        return DrillCheck(name, passed=False, detail="the drill's listener received a connection from the copy")
    if not denied:
        return DrillCheck(name, None, f"the attempt could not be made: {answer}")
    return DrillCheck(name, passed=True, detail="the attempt failed, and the drill's listener received no connection")
