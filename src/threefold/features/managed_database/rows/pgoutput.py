"""Decodes the messages of PostgreSQL's output plugin pgoutput: protocol version 1, values as text. Pure."""

from __future__ import annotations

from dataclasses import dataclass

from threefold.kernel.errors import Damaged
from threefold.kernel.lsn import Lsn

Values = dict[str, str | None]


@dataclass(frozen=True, slots=True)
class SentColumn:
    """A column as the stream describes it. ``is_key`` says that it is part of the replica identity."""

    is_key: bool
    name: str
    type_oid: int
    type_modifier: int


@dataclass(frozen=True, slots=True)
class SentTable:
    """A table as it was when the following changes were made."""

    oid: int
    schema: str
    name: str
    columns: tuple[SentColumn, ...]
    full_identity: bool

    @property
    def column_names(self) -> list[str]:
        """Return the names of the columns that the stream sends, in their order."""
        return [each.name for each in self.columns]


@dataclass(frozen=True, slots=True)
class RowChange:
    """One insert, update or deletion of a row, or the truncation of a table.

    ``key`` is the row's replica identity before the change. ``new`` is the row afterwards, without the large values
    that an update left unchanged.
    """

    table: SentTable
    action: str  # insert, update, delete, truncate
    key: Values
    new: Values

    @property
    def has_old_row(self) -> bool:
        """Return whether ``key`` has all columns of the old row, as with REPLICA IDENTITY FULL."""
        return self.table.full_identity and len(self.key) == len(self.table.columns)


@dataclass(frozen=True, slots=True)
class SentCommit:
    """The commit of a transaction, which ends at the position ``end`` of the source's WAL."""

    end: Lsn


Message = SentTable | RowChange | SentCommit


def _invalid(reason: str) -> Damaged:
    """Build the error for a message that does not follow the protocol."""
    return Damaged(f"invalid pgoutput message: {reason}", hint="`threefold source init --again` makes a new copy")


def _text(data: bytes) -> str:
    """Decode a name or a value of a message. Raises Damaged unless it is UTF-8 without a zero byte."""
    if 0 in data:
        raise _invalid("a text contains a zero byte")
    try:
        return data.decode()
    except UnicodeDecodeError:
        raise _invalid("a text is not UTF-8") from None


class _Reader:
    """Reads the fields of one message from its start to its end. The methods raise Damaged."""

    def __init__(self, data: bytes) -> None:
        """Start reading at the first byte of the pgoutput message ``data``."""
        self._data = data
        self._at = 0

    @property
    def at_end(self) -> bool:
        """Return whether the whole message was read."""
        return self._at == len(self._data)

    def read(self, size: int) -> bytes:
        """Return the next ``size`` bytes of the message. Raises Damaged if it has fewer."""
        if not 0 <= size <= len(self._data) - self._at:
            raise _invalid("it ends too early")
        self._at += size
        return self._data[self._at - size : self._at]

    def number(self, size: int, *, signed: bool = False) -> int:
        """Read a big-endian integer of ``size`` bytes."""
        return int.from_bytes(self.read(size), signed=signed)

    def name(self) -> str:
        """Read a name that ends with a zero byte."""
        name = self.read(self._data.find(0, self._at) - self._at)
        self.read(1)
        return _text(name)

    def values(self, table: SentTable) -> Values:
        """Read one row of a table, and return its values by column, without those that are sent as unchanged."""
        if self.number(2) != len(table.columns):
            raise _invalid("a row has another number of columns than its table")
        found: Values = {}
        for column in table.columns:
            kind = self.read(1)
            if kind not in {b"n", b"t", b"u"}:
                raise _invalid(f"unknown kind of value {kind!r}")
            if kind != b"u":
                found[column.name] = None if kind == b"n" else _text(self.read(self.number(4)))
        return found


class Decoder:
    """Decodes the messages of one stream in their order. It remembers the tables that the stream has described."""

    def __init__(self) -> None:
        self._tables: dict[int, SentTable] = {}

    def decode(self, data: bytes) -> list[Message]:
        """Decode one message into a table's description, a commit, or changes of rows. Raises Damaged.

        A truncation gives one change for each table. The messages for a begin, an origin and a type give nothing.
        """
        if data[:1] in {b"B", b"O", b"Y"}:  # begin, origin, type
            return []
        reader = _Reader(data)
        messages = self._messages(reader)
        if not reader.at_end:
            raise _invalid("data follows its end")
        return messages

    def _messages(self, reader: _Reader) -> list[Message]:
        """Read the type of a message, and decode its body accordingly."""
        match kind := reader.read(1):
            case b"R":
                return [self._table(reader)]
            case b"I":
                return [self._change(reader, "insert", {b"N"})]
            case b"U":
                return [self._change(reader, "update", {b"N", b"KN", b"ON"})]
            case b"D":
                return [self._change(reader, "delete", {b"K", b"O"})]
            case b"T":
                count, _options = reader.number(4), reader.number(1)
                return [RowChange(self._described(reader), "truncate", {}, {}) for _ in range(count)]
            case b"C":
                _flags, _start, end, _time = (reader.number(size) for size in (1, 8, 8, 8))
                return [SentCommit(Lsn(end))]
            case _:
                raise _invalid(f"unknown type {kind!r}")

    def _table(self, reader: _Reader) -> SentTable:
        """Decode the description of a table, and remember it for the changes that follow."""
        oid, schema, name, identity = reader.number(4), reader.name(), reader.name(), reader.read(1)
        columns = tuple(
            SentColumn(bool(reader.number(1)), reader.name(), reader.number(4), reader.number(4, signed=True))
            for _ in range(reader.number(2))
        )
        self._tables[oid] = SentTable(oid, schema, name, columns, full_identity=identity == b"f")
        return self._tables[oid]

    def _described(self, reader: _Reader) -> SentTable:
        """Read a table's OID, and return the stream's last description of it. Raises Damaged if there is none."""
        if (oid := reader.number(4)) not in self._tables:
            raise _invalid(f"table {oid} was not described")
        return self._tables[oid]

    def _change(self, reader: _Reader, action: str, layouts: set[bytes]) -> RowChange:
        """Decode the body of an insert, an update or a deletion.

        ``layouts`` has the sequences of rows that the action may have: K is the old key, O the old row, and N the new
        row.
        """
        table, layout = self._described(reader), b""
        rows: list[Values] = []
        while layout not in layouts:
            layout += reader.read(1)
            if not any(each.startswith(layout) for each in layouts):
                raise _invalid(f"unexpected rows {layout!r} for the action {action}")
            rows.append(reader.values(table))
        key = {each.name: rows[0][each.name] for each in table.columns if each.is_key and each.name in rows[0]}
        return RowChange(table, action, key, {} if action == "delete" else rows[-1])
