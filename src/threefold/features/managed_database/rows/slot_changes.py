"""Reads changes from a slot without consuming them, and turns them into statements."""

from __future__ import annotations

from collections.abc import AsyncIterator, Sequence
from dataclasses import dataclass

from threefold.features.managed_database.rows.pgoutput import Decoder, Message, RowChange
from threefold.features.managed_database.source_session import SourceSession
from threefold.kernel.lsn import Lsn
from threefold.kernel.output.sql_text import identifier, literal


async def peek(
    source: SourceSession, slot: str, publication: str, *, up_to: Lsn | None = None, limit: int = 0, table_oid: int = 0
) -> AsyncIterator[Message]:
    """Yield the decoded messages of a slot's next transactions, without consuming them.

    It gives whole transactions: up to the position ``up_to``, or until there are ``limit`` messages. With
    ``table_oid``, the server omits the rows of other tables. The caller has to read all messages.
    """
    query = f"SELECT data FROM {_messages(slot, publication, up_to, limit)}"
    if table_oid:
        query += f" WHERE substr(data, 1, 1) IN ('R', 'T') OR substr(data, 2, 4) = oidsend({table_oid})"
    decoder = Decoder()
    async with source.cursor().copy(f"COPY ({query}) TO STDOUT (FORMAT binary)".encode()) as stream:
        stream.set_types(["bytea"])
        async for (data,) in stream.rows():
            for message in decoder.decode(bytes(data)):
                yield message


async def has_commit(source: SourceSession, slot: str, publication: str, end: Lsn) -> bool:
    """Check whether the slot has a published transaction that ends exactly at the position ``end``."""
    query = f"SELECT true FROM {_messages(slot, publication, end, 0)} WHERE lsn = '{end}' AND substr(data, 1, 1) = 'C'"
    return bool(await source.value(query))


def _messages(slot: str, publication: str, up_to: Lsn | None, limit: int) -> str:
    """Return the SQL function call that reads a slot's pgoutput messages without consuming them."""
    options = f"'proto_version', '1', 'publication_names', {literal(publication)}"
    bounds = f"{'NULL' if up_to is None else literal(str(up_to))}, {limit or 'NULL'}"
    return f"pg_logical_slot_peek_binary_changes({literal(slot)}, {bounds}, {options})"


@dataclass(frozen=True, slots=True)
class ChangeTarget:
    """A table that changes are applied to."""

    name: str
    equality: dict[str, str]  # the operator for each column of its unique indexes
    unassignable: Sequence[str] = ()  # GENERATED ALWAYS AS IDENTITY

    def statement(self, change: RowChange) -> str:
        """Return the SQL that applies one change of the stream to this table.

        It is empty for an update that has nothing to assign or check.
        """
        if change.action == "truncate":
            return f"DELETE FROM ONLY {self.name}"
        if change.action == "insert":
            names, values = ", ".join(map(identifier, change.new)), ", ".join(map(_value, change.new.values()))
            row = f"({names}) OVERRIDING SYSTEM VALUE VALUES ({values})" if names else "DEFAULT VALUES"
            return f"INSERT INTO {self.name} {row}"
        where = self._where(change)
        if change.action == "delete":
            return f"DELETE FROM ONLY {self.name} {where}"
        assignments = ", ".join(
            f"{identifier(name)} = {_value(value)}"
            for name, value in change.new.items()
            if name not in self.unassignable or change.key.get(name, value) != value
        )
        # The old value of an identity outside the key is unknown. If it has changed, the statement must fail.
        checks = "".join(
            f"SELECT 1 / ({self._matches(name, change.new[name])})::int FROM ONLY {self.name} {where};"
            for name in self.unassignable
            if name in change.new and name not in change.key
        )
        return checks + (f"UPDATE ONLY {self.name} SET {assignments} {where}" if assignments else "")

    def _where(self, change: RowChange) -> str:
        """Return the WHERE clause that selects the one row which an update or a deletion changes.

        The statement fails if a key matches several rows, which can happen because the stream omits the generated
        columns of a key. If the change has the whole old row, any one of several identical rows is chosen.
        """
        matches = [self._matches(*each) for each in change.key.items()]
        if not change.has_old_row:  # a subquery fails if it has two rows
            condition = " AND ".join(matches) or "1 / 0 = 0"
            return f"WHERE ctid = (SELECT ctid FROM ONLY {self.name} WHERE {condition})"
        # Any one of identical rows will do. For an operator, 1.0 also equals 1.00.
        matches += [_same_text(name, value) for name, value in change.key.items() if name in self.equality]
        return f"WHERE ctid = (SELECT ctid FROM ONLY {self.name} WHERE {' AND '.join(matches) or 'true'} LIMIT 1)"

    def _matches(self, column: str, value: str | None) -> str:
        """Return the condition that a column has a value: by its unique index's operator, or else by its text."""
        if value is not None and column in self.equality:
            return f"{identifier(column)} {self.equality[column]} {literal(value)}"
        return _same_text(column, value)  # json has no equality


def _same_text(column: str, value: str | None) -> str:
    """Return the condition that a column prints exactly as ``value``, or is NULL if ``value`` is None."""
    name = identifier(column)
    if value is None:
        return f"num_nulls({name}) = 1"
    return f'num_nulls({name}) = 0 AND concat({name}) COLLATE "C" = {literal(value)}'


async def target_of(copy: SourceSession, oid: int) -> ChangeTarget:
    """Read from the copy's catalog what is needed to apply changes to the table with this OID."""
    keys = await copy.rows(
        "SELECT attname, format('OPERATOR(%s.=)', opcnamespace::regnamespace) FROM pg_index, "
        "unnest(indkey::int2[], indclass::oid[]) WITH ORDINALITY k(number, class, place), pg_opclass o, pg_attribute "
        f"WHERE indrelid = {oid} AND indisunique AND o.oid = class AND opcintype <> 'record'::regtype "
        "AND attrelid = indrelid AND attnum = number ORDER BY indisreplident DESC, indisprimary DESC, place"
    )
    always = await copy.rows(f"SELECT attname FROM pg_attribute WHERE attrelid = {oid} AND attidentity = 'a'")
    name = await copy.value(f"SELECT {oid}::regclass::text")
    return ChangeTarget(name, dict(keys), [each.attname for each in always])


class StatementBatch:
    """Changes that are sent in one query."""

    def __init__(self) -> None:
        self._changes: list[RowChange] = []
        self._size = 0

    def add(self, change: RowChange) -> bool:
        """Add a change, and return whether the batch is full and should be sent."""
        self._changes.append(change)
        self._size += sum(len(value or "") for value in (*change.key.values(), *change.new.values()))
        return len(self._changes) >= 500 or self._size >= 2**22

    def take(self) -> list[RowChange]:
        """Return the collected changes in their order, and empty the batch."""
        taken, self._changes, self._size = self._changes, [], 0
        return taken


def _value(text: str | None) -> str:
    """Return a column's value from the stream as an SQL literal, or NULL."""
    return "NULL" if text is None else literal(text)
