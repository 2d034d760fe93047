"""Turns a key that a user has typed into SQL, and checks it against the columns' types."""

from __future__ import annotations

from collections.abc import Sequence

import psycopg

from threefold.features.undo.names import parse_key
from threefold.features.undo.tables import UserTable
from threefold.features.undo.undo_session import UndoSession, error_text
from threefold.kernel.errors import BadInput
from threefold.kernel.output.sql_text import literal


def key_values(table: UserTable, typed: str) -> str:
    """Turn a key that a user has typed into an SQL list of values with the key columns' types. Raises BadInput."""
    values = zip(table.key, parse_key(typed, table.name, table.key), strict=True)
    return ", ".join(f"{literal(value)}::{table.columns[name].type}" for name, value in values)


def has_key(table: UserTable, typed: str, names: Sequence[str] = ()) -> str:
    """Return the SQL condition that row ``t`` has the key that a user has typed.

    ``names`` are the key's columns, if they are not those of the table's key. Raises BadInput.
    """
    columns = [table.columns[name] for name in names or table.key]
    values = zip(columns, parse_key(typed, table.name, names or table.key), strict=True)
    return " AND ".join(column.equals(f"{literal(value)}::{column.type}") for column, value in values)


async def check_keys(session: UndoSession, table: UserTable, keys: Sequence[str]) -> None:
    """Let the server check that each typed key fits the types of the table's key, and raise BadInput if not."""
    for typed in keys:
        try:
            await session.run(f"SELECT {key_values(table, typed)}")
        except psycopg.DataError as error:
            advice = "`threefold records find` shows the key for a name"
            if len(table.key) == 1 and "," in typed:
                advice = "give each key separately: repeat --key for an undo, or write one in each line of a form"
            raise BadInput(
                f"invalid key {typed!r} of {table.name}: {error_text(error)}",
                hint=f"its key is {','.join(table.key)}; {advice}",
            ) from None
