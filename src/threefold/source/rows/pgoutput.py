"""Decodes the messages of PostgreSQL's output plugin pgoutput: protocol version 1, values as text. Pure."""

from __future__ import annotations

from dataclasses import dataclass
from io import BytesIO

from threefold.kernel.lsn import Lsn

Values = dict[str, str | None]


@dataclass(frozen=True, slots=True)
class SentColumn:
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

    @property
    def column_names(self) -> list[str]:
        return [each.name for each in self.columns]


@dataclass(frozen=True, slots=True)
class RowChange:
    """``key``: the replica identity before the change. ``new`` omits large values that an update left unchanged."""

    table: SentTable
    action: str  # insert, update, delete, truncate
    key: Values
    new: Values


@dataclass(frozen=True, slots=True)
class SentCommit:
    end: Lsn


Message = SentTable | RowChange | SentCommit


class _Reader(BytesIO):
    def number(self, size: int, *, signed: bool = False) -> int:
        return int.from_bytes(self.read(size), signed=signed)

    def name(self) -> str:
        return self.read(self.getvalue().index(0, self.tell()) - self.tell() + 1)[:-1].decode()

    def values(self, table: SentTable) -> Values:
        found: Values = {}
        for column in table.columns[: self.number(2)]:
            kind = self.read(1)
            if kind != b"u":
                found[column.name] = None if kind == b"n" else self.read(self.number(4)).decode()
        return found


class Decoder:
    def __init__(self) -> None:
        self._tables: dict[int, SentTable] = {}

    def decode(self, data: bytes) -> list[Message]:
        reader = _Reader(data)
        match reader.read(1):
            case b"R":
                return [self._table(reader)]
            case b"I":
                return [self._change(reader, "insert")]
            case b"U":
                return [self._change(reader, "update")]
            case b"D":
                return [self._change(reader, "delete")]
            case b"T":
                count, _options = reader.number(4), reader.number(1)
                return [RowChange(self._tables[reader.number(4)], "truncate", {}, {}) for _ in range(count)]
            case b"C":
                reader.read(9)  # flags, and the start of the commit record
                return [SentCommit(Lsn(reader.number(8)))]
            case _:  # begin, origin, type
                return []

    def _table(self, reader: _Reader) -> SentTable:
        oid, schema, name, _identity = reader.number(4), reader.name(), reader.name(), reader.read(1)
        columns = tuple(
            SentColumn(bool(reader.number(1)), reader.name(), reader.number(4), reader.number(4, signed=True))
            for _ in range(reader.number(2))
        )
        self._tables[oid] = SentTable(oid, schema, name, columns)
        return self._tables[oid]

    def _change(self, reader: _Reader, action: str) -> RowChange:
        table = self._tables[reader.number(4)]
        tuples = {kind: reader.values(table) for kind in iter(lambda: reader.read(1), b"")}
        new = tuples.get(b"N", {})
        old = tuples.get(b"K") or tuples.get(b"O") or new
        key = {each.name: old[each.name] for each in table.columns if each.is_key and each.name in old}
        return RowChange(table, action, key, new)
