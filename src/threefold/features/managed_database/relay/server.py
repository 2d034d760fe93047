"""The socket to which the copy's subscription connects in place of the source.

It is an abstract Unix socket, so the two processes need no common folder. The subscription proves itself with a random
password. It checks the socket's user (``requirepeer``), because any user can take the name when this process has ended.
"""

from __future__ import annotations

import asyncio
import os
import pwd
import secrets
import socket
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, closing, suppress
from typing import Final

import psycopg
from psycopg import generators, pq
from psycopg.conninfo import make_conninfo

from threefold.features.managed_database.config import SourceConfig
from threefold.features.managed_database.relay import protocol
from threefold.features.managed_database.relay.forwarding import Forwarding
from threefold.features.managed_database.session import Session, cancel_all, message_of, on_copy, on_source
from threefold.kernel.clock import Clock
from threefold.kernel.errors import ThreefoldError, Unavailable
from threefold.kernel.output.sql_text import literal

HOST_PREFIX: Final = "@threefold-source-"
_PORT: Final = 5432
_LOGIN_TIMEOUT_S: Final = 10.0
_LOGIN_REFUSED: Final = "invalid password for threefold source"
_PARAMETERS: Final = (b"server_version", b"client_encoding", b"standard_conforming_strings", b"integer_datetimes")
_STARTED: Final = "SELECT pg_postmaster_start_time()"


class Relay:
    """Accepts the connections of the copy's subscription, and connects each one to the source.

    The subscription connects with ``dsn`` and ``password``. ``dsn`` is empty until `listening` has opened the socket.
    """

    def __init__(self, config: SourceConfig, clock: Clock) -> None:
        """Generate the random password that the subscription must give. No socket is opened yet."""
        self.dsn = ""
        self.password = secrets.token_hex()
        self.was_used = False  # the subscription has logged in, so it depends on this process
        self._config = config
        self._clock = clock
        self._error = "the relay is not listening"
        self._server_started: object = None  # identifies the worker's server among the hosts of a dsn
        self._connections: set[asyncio.Task[None]] = set()

    @asynccontextmanager
    async def listening(self) -> AsyncIterator[None]:
        """Accept connections on a new socket while the block runs, and end all of them afterwards.

        If no socket can be opened, the block runs without one, and `probe` gives the reason.
        """
        host = HOST_PREFIX + secrets.token_hex(8)
        with socket.socket(socket.AF_UNIX) as listener:
            try:
                user = pwd.getpwuid(os.geteuid()).pw_name
                listener.bind(f"\0{host[1:]}/.s.PGSQL.{_PORT}")
            except (KeyError, OSError) as error:
                self._error = f"cannot open a socket: {error}"
            else:
                self.dsn = make_conninfo(host=host, port=_PORT, requirepeer=user, user="relay", dbname="relay")
            server = await asyncio.start_unix_server(self._accept, sock=listener) if self.dsn else None
            try:
                yield
            finally:
                if server:
                    server.close()
                await cancel_all(list(self._connections))

    async def probe(self, copy: Session) -> str:
        """Test whether the copy's server can connect to the relay, and return why not, or "" if it can.

        The test is a CREATE SUBSCRIPTION that always fails, at best for its wrong password. The relay also remembers
        this server, and serves no worker after it has restarted or failed over.
        """
        if not self.dsn:
            return self._error
        self._server_started = await copy.value(_STARTED)
        try:
            async with copy.transaction(force_rollback=True):
                await copy.rows("SET LOCAL log_min_messages = fatal")
                await copy.rows(
                    f"CREATE SUBSCRIPTION threefold_probe CONNECTION {literal(f'{self.dsn} password=probe')} "
                    "PUBLICATION probe WITH (create_slot = false, enabled = false)"
                )
        except psycopg.Error as error:
            if copy.closed:
                raise
            if _LOGIN_REFUSED not in str(error):
                return message_of(error)
        return ""

    def _accept(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Start a task that serves a new connection, and keep it so that `listening` can cancel it."""
        task = asyncio.create_task(self._serve(reader, writer))
        self._connections.add(task)
        task.add_done_callback(self._connections.discard)

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Serve one connection of the subscription: check its password, and relay its queries and then its stream.

        An error goes to the subscription, and so into the log of the copy's server.
        """
        with closing(writer), suppress(EOFError, OSError):
            try:
                encoding = await self._log_in(reader, writer)
                async with on_source(self._config, replication="database") as source, on_copy(self._config) as copy:
                    if await copy.value(_STARTED) != self._server_started:
                        raise Unavailable("the copy's server has restarted or failed over")
                    name = literal(self._config.standby_name)
                    await source.rows(f"SET application_name = {name}; SET lock_timeout = 0")
                    await _execute(source, f"SET client_encoding = {literal(encoding)}".encode())
                    await _forward_queries(source, reader, writer)
                    await Forwarding(source, copy, reader, writer, self._clock).run()
            except (ThreefoldError, psycopg.Error) as error:
                protocol.write(writer, protocol.fatal(message_of(error)))

    async def _log_in(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> str:
        """Check the password of a connecting subscription, and return the encoding that it expects.

        Raises Unavailable for a wrong password.
        """
        async with asyncio.timeout(_LOGIN_TIMEOUT_S):
            parameters = await protocol.read_startup(reader)
            protocol.write(writer, protocol.PASSWORD_REQUEST)
            if not secrets.compare_digest(await protocol.read(reader, b"p"), f"{self.password}\0".encode()):
                raise Unavailable(_LOGIN_REFUSED)
        self.was_used = True
        return parameters.get("client_encoding", "UTF8")


async def _execute(source: Session, query: bytes) -> pq.abc.PGresult:
    """Run a query on the source directly through libpq, and return its raw result. Raises Unavailable.

    A cursor would refuse a stream, and an encoding that Python lacks.
    """
    source.pgconn.send_query(query)
    result: pq.abc.PGresult = (await source.wait(generators.execute(source.pgconn)))[-1]
    if result.status == pq.ExecStatus.FATAL_ERROR:
        raise Unavailable(result.error_message.decode(errors="replace"))
    return result


async def _forward_queries(source: Session, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    """Complete the subscription's login, and pass its queries to the source until one of them starts the stream."""
    reply = protocol.accepted({name: source.pgconn.parameter_status(name) or b"" for name in _PARAMETERS})
    while reply != protocol.COPY_BOTH:
        protocol.write(writer, reply)
        result = await _execute(source, (await protocol.read(reader, b"Q")).removesuffix(b"\0"))
        reply = protocol.COPY_BOTH if result.status == pq.ExecStatus.COPY_BOTH else protocol.answer(result)
    protocol.write(writer, reply)
