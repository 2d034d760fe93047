"""Passes the source's changes to the copy's worker immediately, and its confirmations when two stores have them.

The worker then need not wait for the stores in each commit. The relay speaks the server's side of PostgreSQL's
protocol, as far as a subscription uses it.

`SubscriptionRelay` is the socket to which the subscription connects in place of the source. It passes on the worker's
queries until the stream starts. It is an abstract Unix socket, so the two processes need no common folder. The
subscription proves itself with a random password. It checks the socket's user (``requirepeer``), because any user can
take the name when this process has ended.

`Forwarding` then carries one stream of changes, and the confirmations for it. The worker reports three positions
(`send_feedback` in PostgreSQL's worker.c). It has committed every transaction that ends at or before the third,
"applied", possibly without a flush. A commit that begins after that report is later in the copy's WAL. When two stores
have that commit, they have those transactions, and the source is told the position. Reports that arrive during the wait
share the next commit.
"""

from __future__ import annotations

import asyncio
import os
import pwd
import secrets
import socket
import struct
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager, closing, suppress
from typing import Final

import psycopg
from psycopg import generators, pq
from psycopg.conninfo import make_conninfo

from threefold.features.managed_database import copy_state
from threefold.features.managed_database.config import SourceConfig
from threefold.features.managed_database.source_session import (
    SourceSession,
    cancel_all,
    message_of,
    on_copy,
    on_source,
    until_first,
)
from threefold.kernel.clock import Clock
from threefold.kernel.errors import ThreefoldError, Unavailable
from threefold.kernel.output.sql_text import literal
from threefold.postgres.direct_query import readable

_LENGTH: Final = struct.Struct("!I")
_COLUMN: Final = struct.Struct("!IhIhih")  # table, column, type, size, modifier, format
_NULL: Final = b"\xff\xff\xff\xff"
_MAX_BYTES: Final = 1 << 20  # a subscription sends only short queries and positions
_HEADER: Final = struct.Struct("!cI")

_REPORT: Final = struct.Struct("!cQQQq?")  # "r", received, flushed, applied, clock, whether it asks for a reply
# An XLogData message has a header of 25 bytes. A keepalive is shorter.
_ACTION: Final = 25
_COMMIT: Final = ord("C")
_COMMIT_END: Final = slice(35, 43)
# A pause after a small read: waking for each message takes processor time from the worker.
_SMALL_READ_BYTES: Final = 8000
_GATHER_S: Final = 0.001

HOST_PREFIX: Final = "@threefold-source-"
_PORT: Final = 5432
_LOGIN_TIMEOUT_S: Final = 10.0
_PARAMETERS: Final = (b"server_version", b"client_encoding", b"standard_conforming_strings", b"integer_datetimes")
_STARTED: Final = "SELECT pg_postmaster_start_time()"


def _framed(kind: bytes, body: bytes) -> bytes:
    """Frame a message of the protocol: its one-byte ``kind``, its length, and its body."""
    return _HEADER.pack(kind, len(body) + 4) + body


_PASSWORD_REQUEST: Final = _framed(b"R", _LENGTH.pack(3))
_COPY_BOTH: Final = _framed(b"W", bytes(3))
_READY: Final = _framed(b"Z", b"I")


async def _read_startup(reader: asyncio.StreamReader) -> dict[str, str]:
    """Read the client's startup message, and return its parameters, such as ``client_encoding``."""
    words = (await _read_body(reader))[4:].decode(errors="replace").split("\0")
    return dict(zip(words[::2], words[1::2], strict=False))


async def _read_message(reader: asyncio.StreamReader, kind: bytes) -> bytes:
    """Read the client's next message, which must be of this ``kind``, and return its body.

    Raises EOFError at a message of another kind, with which a subscription ends its stream or its connection.
    """
    if await reader.readexactly(1) != kind:
        raise EOFError
    return await _read_body(reader)


async def _read_body(reader: asyncio.StreamReader) -> bytes:
    """Read a message's length and then its body. Raises EOFError for a length that is invalid or too large."""
    (length,) = _LENGTH.unpack(await reader.readexactly(_LENGTH.size))
    if not _LENGTH.size <= length <= _MAX_BYTES:
        raise EOFError
    return await reader.readexactly(length - _LENGTH.size)


def _write_messages(writer: asyncio.StreamWriter, messages: bytes | bytearray) -> None:
    """Queue messages for the client. Raises EOFError if its connection is closing."""
    if writer.is_closing():
        raise EOFError
    writer.write(messages)


def _login_accepted(parameters: Mapping[bytes, bytes]) -> bytes:
    """Return the messages that complete a login: the success, the server's ``parameters``, and "ready for query"."""
    statuses = b"".join(_framed(b"S", b"%s\0%s\0" % each) for each in parameters.items())
    return _framed(b"R", _LENGTH.pack(0)) + statuses + _READY


def _fatal_error(text: str) -> bytes:
    """Return the error message that tells the client why its connection ends."""
    return _framed(b"E", b"SFATAL\0C08006\0M%s\0\0" % text.encode("ascii", "replace"))


def _result_messages(result: pq.abc.PGresult) -> bytes:
    """Encode the result of a successful query as the messages that a server sends for it."""
    columns, count, parts = range(result.nfields), result.nfields.to_bytes(2), []
    if result.status == pq.ExecStatus.TUPLES_OK:
        names = (b"%s\0%s" % (result.fname(n) or b"", _COLUMN.pack(0, 0, result.ftype(n), -1, -1, 0)) for n in columns)
        parts.append(_framed(b"T", count + b"".join(names)))
    for row in range(result.ntuples):
        values = (result.get_value(row, n) for n in columns)
        fields = (_NULL if value is None else _LENGTH.pack(len(value)) + value for value in values)
        parts.append(_framed(b"D", count + b"".join(fields)))
    return b"".join(parts) + _framed(b"C", (result.command_status or b"") + b"\0") + _READY


class Forwarding:
    """Carries one replication stream to the worker, and delays its confirmations until two stores have the changes.

    ``source`` has begun to stream. ``copy`` is a session on the worker's server. ``reader`` and ``writer`` are the
    worker's connection.
    """

    def __init__(
        self,
        source: SourceSession,
        copy: SourceSession,
        reader: asyncio.StreamReader,
        writer: asyncio.StreamWriter,
        clock: Clock,
    ) -> None:
        self._clock = clock
        self._source = source
        self._copy = copy
        self._reader = reader
        self._writer = writer
        # Where the last forwarded transaction ends. It begins at 1, so that the first confirmation waits for the
        # stores too: an earlier worker may have applied transactions that they lack.
        self._last_commit = 1
        self._report = (0, 0)  # the applied position and the clock of the worker's newest report
        self._wants_reply = False
        self._reported = asyncio.Event()

    async def run(self) -> None:
        """Forward changes and confirmations until one of the three connections ends, and then raise an error."""
        await until_first(self._forward_changes(), self._read_reports(), self._confirm())

    async def _forward_changes(self) -> None:
        """Pass everything that the source sends on to the worker, without waiting for the stores."""
        descriptor = os.dup(self._source.pgconn.socket)  # libpq closes its own at an error
        try:
            while True:
                _write_messages(self._writer, self._take_changes())
                await self._writer.drain()
                await readable(descriptor)
                self._source.pgconn.consume_input()
                _write_messages(self._writer, changes := self._take_changes())
                if len(changes) < _SMALL_READ_BYTES:
                    await self._clock.sleep(_GATHER_S)
                self._source.pgconn.consume_input()  # the rest of a TLS record does not make the socket readable
        finally:
            os.close(descriptor)

    def _take_changes(self) -> bytearray:
        """Return the messages that have arrived from the source, framed for the worker, and note their last commit.

        Raises Unavailable if the source has ended the stream.
        """
        take, header = self._source.pgconn.get_copy_data, _HEADER.pack
        messages, commit = bytearray(), None
        size, data = take(1)
        while size > 0:
            messages += header(b"d", size + 4)
            messages += data
            if size > _ACTION and data[_ACTION] == _COMMIT:
                commit = data
            size, data = take(1)
        if size < 0:
            result = self._source.pgconn.get_result()
            reason = result.error_message.decode(errors="replace") if result else ""
            raise Unavailable(reason or "the source has ended the stream")
        if commit is not None:
            self._last_commit = int.from_bytes(commit[_COMMIT_END])
        return messages

    async def _read_reports(self) -> None:
        """Read the worker's status reports, keep only the newest applied position, and wake `_confirm`."""
        while True:
            _, _, _, applied, clock, wants_reply = _REPORT.unpack(await _read_message(self._reader, b"d"))
            self._report = applied, clock
            self._wants_reply |= wants_reply
            self._reported.set()

    async def _confirm(self) -> None:
        """Tell the source each position that the worker has applied, but only after two stores have its transactions.

        For example, the source was told 100, a forwarded transaction ends at 150, and the worker reports 200. The relay
        waits for the stores, and then confirms 200. If the worker next reports 300 without a further transaction, that
        is confirmed directly.
        """
        stored = 0
        while await self._reported.wait():
            self._reported.clear()
            applied, clock = self._report
            if stored < min(applied, self._last_commit):  # WAL without published changes costs no request to a store
                await copy_state.wait_for_stores(self._copy)
            stored = applied
            self._source.pgconn.put_copy_data(_REPORT.pack(b"r", stored, stored, stored, clock, self._wants_reply))
            self._wants_reply = False
            if self._source.pgconn.flush():
                await self._source.drain()


class SubscriptionRelay:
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
        self._refused_logins = 0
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

    async def probe(self, copy: SourceSession) -> str:
        """Test whether the copy's server can connect to the relay, and return why not, or "" if it can.

        The test is a CREATE SUBSCRIPTION that always fails, at best for its wrong password. The relay also remembers
        this server, and serves no worker after it has restarted or failed over.
        """
        if not self.dsn:
            return self._error
        self._server_started = await copy.value(_STARTED)
        refused_before = self._refused_logins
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
            if self._refused_logins == refused_before:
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
                _write_messages(writer, _fatal_error(message_of(error)))

    async def _log_in(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> str:
        """Check the password of a connecting subscription, and return the encoding that it expects.

        Raises Unavailable for a wrong password.
        """
        async with asyncio.timeout(_LOGIN_TIMEOUT_S):
            parameters = await _read_startup(reader)
            _write_messages(writer, _PASSWORD_REQUEST)
            if not secrets.compare_digest(await _read_message(reader, b"p"), f"{self.password}\0".encode()):
                self._refused_logins += 1
                raise Unavailable("invalid password for threefold source")
        self.was_used = True
        return parameters.get("client_encoding", "UTF8")


async def _execute(source: SourceSession, query: bytes) -> pq.abc.PGresult:
    """Run a query on the source directly through libpq, and return its raw result. Raises Unavailable.

    A cursor would refuse a stream, and an encoding that Python lacks.
    """
    source.pgconn.send_query(query)
    result: pq.abc.PGresult = (await source.wait(generators.execute(source.pgconn)))[-1]
    if result.status == pq.ExecStatus.FATAL_ERROR:
        raise Unavailable(result.error_message.decode(errors="replace"))
    return result


async def _forward_queries(source: SourceSession, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    """Complete the subscription's login, and pass its queries to the source until one of them starts the stream."""
    reply = _login_accepted({name: source.pgconn.parameter_status(name) or b"" for name in _PARAMETERS})
    while reply != _COPY_BOTH:
        _write_messages(writer, reply)
        result = await _execute(source, (await _read_message(reader, b"Q")).removesuffix(b"\0"))
        reply = _COPY_BOTH if result.status == pq.ExecStatus.COPY_BOTH else _result_messages(result)
    _write_messages(writer, reply)
