"""Makes a connection return text as str, also from a database in SQL_ASCII, for which psycopg returns bytes.

A minimal Debian creates its clusters in SQL_ASCII. Such a database stores bytes in any encoding, so those that are not
UTF-8 become surrogates, as in Python's file names.
"""

from __future__ import annotations

from typing import Any, TypeVar

import psycopg
from psycopg.abc import Buffer
from psycopg.adapt import Loader

Connection = TypeVar("Connection", bound=psycopg.BaseConnection[Any])


class _AnyText(Loader):
    """A psycopg loader that decodes any bytes as UTF-8, with surrogates for those that are invalid."""

    def load(self, data: Buffer) -> str:
        """Decode a text value from the server as UTF-8, and keep invalid bytes as surrogates instead of failing."""
        return bytes(data).decode(errors="surrogateescape")


def with_text(connection: Connection) -> Connection:
    """Make the connection return text as str even if its encoding is SQL_ASCII, and return the same connection."""
    if connection.info.parameter_status("client_encoding") == "SQL_ASCII":
        # The OID 0 selects every type without a loader of its own, such as pg_lsn.
        for name in ("text", "name", "varchar", "bpchar", '"char"', 0):
            connection.adapters.register_loader(name, _AnyText)
    return connection
