"""Converts results of replication commands to plain values."""

from __future__ import annotations

from psycopg import pq

from threefold.kernel.errors import Damaged


def tuples(result: pq.abc.PGresult) -> list[list[bytes | None]]:
    return [[result.get_value(row, column) for column in range(result.nfields)] for row in range(result.ntuples)]


def text(value: bytes | None) -> str:
    if value is None:
        raise Damaged("the primary's result lacks a value that the protocol requires")
    return value.decode()


def sqlstate(result: pq.abc.PGresult) -> str:
    return (result.error_field(pq.DiagnosticField.SQLSTATE) or b"").decode()
