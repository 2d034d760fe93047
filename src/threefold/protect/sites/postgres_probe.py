"""Probes a PostgreSQL server without a login: does the host answer, does the postmaster, and why does it refuse?

- *TCP*: an accepted or reset connection shows that the host's kernel runs. No reply at all is silence.
- *SSLRequest* (PostgreSQL documentation, "SSL Session Encryption"): eight bytes, sent before any user name or password,
  that a child process of the postmaster answers with one letter. This detects a stopped postmaster, for which the
  kernel still accepts connections. It uses no connection slot and writes nothing to the server's log.
- *A startup packet* without a password, only after an ordinary connection failed. The SQLSTATE of the refusal shows
  whether the server is starting (57P03) or has no connection slot left (53300), independent of the language of its
  messages. PostgreSQL reports both before it authenticates the client.

The last resolved address is cached: the DNS server may have failed with the site.
"""

from __future__ import annotations

import asyncio
import socket
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from dataclasses import dataclass
from typing import Final

from psycopg.conninfo import conninfo_to_dict

from threefold.protect.sites.monitor_report import ProbeResult

_SSL_REQUEST: Final = (8).to_bytes(4, "big") + (80877103).to_bytes(4, "big")
_PROTOCOL_3: Final = (196608).to_bytes(4, "big")
_ERROR: Final = b"E"
_MAX_MESSAGE_BYTES: Final = 65536
STARTING: Final = "57P03"
FULL: Final = "53300"


@dataclass(frozen=True, slots=True)
class ProbeReply:
    """What one SSLRequest has shown about the host and about the postmaster."""

    host: ProbeResult
    process: ProbeResult
    detail: str = ""


class PostgresProbe:
    """Probes one server without a login. ``dsn`` is in libpq's format, and only its first host is used."""

    def __init__(self, dsn: str) -> None:
        """Take the host, port, user and database to probe from ``dsn``, without connecting."""
        params = {name: str(value) for name, value in conninfo_to_dict(dsn).items() if value is not None}
        self._host = (params.get("hostaddr") or params.get("host") or "127.0.0.1").split(",")[0]
        self._port = int((params.get("port") or "5432").split(",")[0] or 5432)
        self._user = params.get("user", "threefold")
        self._dbname = params.get("dbname", self._user)
        self._address = ""

    async def send(self, opened: Callable[[], None]) -> ProbeReply:
        """Send one SSLRequest and wait for the reply. Network errors are results, not exceptions.

        There is no timeout: the caller sets one. ``opened`` is called when the host's kernel has accepted the
        connection, because the reply may never arrive.
        """
        try:
            async with self._open() as (reader, writer):
                opened()
                try:
                    writer.write(_SSL_REQUEST)
                    letter = await reader.read(1)
                except OSError as error:
                    return ProbeReply(ProbeResult.OK, ProbeResult.FAILED, _error_text(error))
            if letter in {b"S", b"N"}:
                return ProbeReply(ProbeResult.OK, ProbeResult.OK)
            detail = "the port does not speak the PostgreSQL protocol" if letter else "it closes new connections"
            return ProbeReply(ProbeResult.OK, ProbeResult.FAILED, detail)
        except ConnectionRefusedError:
            return ProbeReply(ProbeResult.OK, ProbeResult.REFUSED, "connection refused")
        except FileNotFoundError:
            return ProbeReply(ProbeResult.OK, ProbeResult.REFUSED, "its Unix socket does not exist")
        except socket.gaierror:
            return ProbeReply(ProbeResult.UNKNOWN, ProbeResult.UNKNOWN, "cannot resolve its host name")
        except ConnectionResetError:
            return ProbeReply(ProbeResult.OK, ProbeResult.FAILED, "it resets the connection")
        except OSError as error:
            return ProbeReply(ProbeResult.FAILED, ProbeResult.UNKNOWN, _error_text(error))

    async def refusal_sqlstate(self) -> str:
        """Find out why the server refuses connections: send a startup packet, and return the error's SQLSTATE.

        Returns "" if the server does not refuse the packet or the connection fails.
        """
        fields = ("user", self._user, "database", self._dbname, "application_name", "threefold sentinel")
        body = _PROTOCOL_3 + b"".join(field.encode() + b"\0" for field in fields) + b"\0"
        try:
            async with self._open() as (reader, writer):
                writer.write((len(body) + 4).to_bytes(4, "big") + body)
                head = await reader.readexactly(5)
                length = int.from_bytes(head[1:], "big") - 4
                if head[:1] != _ERROR or not 0 < length <= _MAX_MESSAGE_BYTES:
                    return ""
                return _sqlstate(await reader.readexactly(length))
        except (OSError, asyncio.IncompleteReadError):
            return ""

    @asynccontextmanager
    async def _open(self) -> AsyncIterator[tuple[asyncio.StreamReader, asyncio.StreamWriter]]:
        """Open a plain TCP or Unix socket connection to the server, and abort it when the context ends.

        If the host's name cannot be resolved, its last known address is used.
        """
        if self._host.startswith("/"):
            reader, writer = await asyncio.open_unix_connection(f"{self._host}/.s.PGSQL.{self._port}")
        else:
            try:
                reader, writer = await asyncio.open_connection(self._host, self._port)
            except socket.gaierror:
                if not self._address:
                    raise
                reader, writer = await asyncio.open_connection(self._address, self._port)
            self._address = str(writer.get_extra_info("peername")[0])
        try:
            yield reader, writer
        finally:
            writer.transport.abort()  # closing normally could wait for a server that does not answer


def _sqlstate(body: bytes) -> str:
    """Extract the SQLSTATE from the body of PostgreSQL's ErrorResponse message, or return "" if it has none."""
    fields = (field for field in body.split(b"\0") if field)
    return next((field[1:].decode(errors="replace") for field in fields if field[:1] == b"C"), "")


def _error_text(error: OSError) -> str:
    """Describe a network error in a few lower-case words, for the monitor's report."""
    return (error.strerror or type(error).__name__).lower()
