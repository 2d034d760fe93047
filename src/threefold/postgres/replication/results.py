"""Converts results of replication commands to plain values."""

from __future__ import annotations

from psycopg import pq

from threefold.kernel.errors import Damaged


def tuples(result: pq.abc.PGresult) -> list[list[bytes | None]]:
    """Return the rows of a libpq result as lists of raw values, with None for NULL."""
    return [[result.get_value(row, column) for column in range(result.nfields)] for row in range(result.ntuples)]


def text(value: bytes | None) -> str:
    """Decode a value of a result that the protocol requires. Raises Damaged if it is NULL."""
    if value is None:
        raise Damaged("the primary's result lacks a value that the protocol requires")
    return value.decode()


def sqlstate(result: pq.abc.PGresult) -> str:
    """Return the SQLSTATE code of a failed command's result, or "" if it has none."""
    return (result.error_field(pq.DiagnosticField.SQLSTATE) or b"").decode()
