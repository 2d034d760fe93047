"""The server's side of PostgreSQL's protocol, as far as a subscription uses it."""

from __future__ import annotations

import asyncio
import struct
from collections.abc import Mapping
from typing import Final

from psycopg import pq

_LENGTH: Final = struct.Struct("!I")
_COLUMN: Final = struct.Struct("!IhIhih")  # table, column, type, size, modifier, format
_NULL: Final = b"\xff\xff\xff\xff"
_MAX_BYTES: Final = 1 << 20  # a subscription sends only short queries and positions
HEADER: Final = struct.Struct("!cI")


def message(kind: bytes, body: bytes) -> bytes:
    """Frame a message of the protocol: its one-byte ``kind``, its length, and its body."""
    return HEADER.pack(kind, len(body) + 4) + body


PASSWORD_REQUEST: Final = message(b"R", _LENGTH.pack(3))
COPY_BOTH: Final = message(b"W", bytes(3))
_READY: Final = message(b"Z", b"I")


async def read_startup(reader: asyncio.StreamReader) -> dict[str, str]:
    """Read the client's startup message, and return its parameters, such as ``client_encoding``."""
    words = (await _read_body(reader))[4:].decode(errors="replace").split("\0")
    return dict(zip(words[::2], words[1::2], strict=False))


async def read(reader: asyncio.StreamReader, kind: bytes) -> bytes:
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


def write(writer: asyncio.StreamWriter, messages: bytes | bytearray) -> None:
    """Queue messages for the client. Raises EOFError if its connection is closing."""
    if writer.is_closing():
        raise EOFError
    writer.write(messages)


def accepted(parameters: Mapping[bytes, bytes]) -> bytes:
    """Return the messages that complete a login: the success, the server's ``parameters``, and "ready for query"."""
    statuses = b"".join(message(b"S", b"%s\0%s\0" % each) for each in parameters.items())
    return message(b"R", _LENGTH.pack(0)) + statuses + _READY


def fatal(text: str) -> bytes:
    """Return the error message that tells the client why its connection ends."""
    return message(b"E", b"SFATAL\0C08006\0M%s\0\0" % text.encode("ascii", "replace"))


def answer(result: pq.abc.PGresult) -> bytes:
    """Encode the result of a successful query as the messages that a server sends for it."""
    columns, count, parts = range(result.nfields), result.nfields.to_bytes(2), []
    if result.status == pq.ExecStatus.TUPLES_OK:
        names = (b"%s\0%s" % (result.fname(n) or b"", _COLUMN.pack(0, 0, result.ftype(n), -1, -1, 0)) for n in columns)
        parts.append(message(b"T", count + b"".join(names)))
    for row in range(result.ntuples):
        values = (result.get_value(row, n) for n in columns)
        fields = (_NULL if value is None else _LENGTH.pack(len(value)) + value for value in values)
        parts.append(message(b"D", count + b"".join(fields)))
    return b"".join(parts) + message(b"C", (result.command_status or b"") + b"\0") + _READY
