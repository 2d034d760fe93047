"""Reads the table of contents of a pg_dump archive in custom format (pg_backup_archiver.c). Pure.

Unlike the plain format, it separates the objects reliably, and has the statement that drops each.
"""

from __future__ import annotations

from dataclasses import dataclass
from io import BytesIO
from typing import Final

from threefold.kernel.errors import Refused

_VERSIONS: Final = ((1, 14), (1, 15), (1, 16))


@dataclass(frozen=True, slots=True)
class DumpEntry:
    """One object of a dump, with the statements that ``create`` and ``drop`` it.

    ``tag`` is its name in the dump, and ``needs`` has the ``id`` of each entry that it depends on.
    """

    id: int
    catalog: int  # the OID of the object's catalog; 0 for a part of another object
    oid: int
    kind: str
    schema: str
    tag: str
    create: str
    drop: str
    needs: tuple[int, ...]

    @property
    def key(self) -> str:
        """Return a text that identifies the object on both servers, whose OIDs differ."""
        return f"{self.kind} {self.schema}.{self.tag} {self.drop}"

    @property
    def name(self) -> str:
        """Return the object's kind and quoted name as ALTER needs them, such as ``TYPE public.mood``."""
        return self.drop.strip().removeprefix("DROP ").removesuffix(";")


class _Reader(BytesIO):
    """Reads the numbers and texts of an archive, as pg_dump encodes them."""

    def number(self) -> int:
        """Read an integer: a byte for its sign, and four little-endian bytes."""
        negative, value = self.read(1) != b"\0", int.from_bytes(self.read(4), "little")
        return -value if negative else value

    def text(self) -> str:
        """Read a text that follows its length. An absent one, whose length is negative, gives ""."""
        return self.read(max(self.number(), 0)).decode(errors="replace")


def entries(archive: bytes) -> list[DumpEntry]:
    """Return the objects of an archive, in an order in which they can be created.

    Raises Refused for an unknown version of the format.
    """
    reader = _Reader(archive)
    magic = reader.read(5)
    major, minor, _revision, int_size, offset_size, _format = reader.read(6)
    if magic != b"PGDMP" or (major, minor) not in _VERSIONS or int_size != 4:
        raise Refused(f"unknown archive version {major}.{minor} of pg_dump", hint="upgrade Threefold")
    reader.read((1 if minor >= 15 else 5) + 7 * 5)  # the compression and the time
    for _ in ("database", "server version", "pg_dump version"):
        reader.text()
    return [_entry(reader, minor, offset_size) for _ in range(reader.number())]


def _entry(reader: _Reader, minor: int, offset_size: int) -> DumpEntry:
    """Read one entry of the table of contents. ``minor`` is the format's minor version, which decides its fields."""
    number, _has_data = reader.number(), reader.number()
    catalog, oid, tag, kind = (reader.text() for _ in range(4))
    _section = reader.number()
    create, drop, _copy, schema, _tablespace, _access_method = (reader.text() for _ in range(6))
    if minor >= 16:
        _relkind = reader.number()
    _owner, _with_oids = reader.text(), reader.text()
    needs = tuple(map(int, iter(reader.text, "")))
    reader.read(1 + offset_size)
    return DumpEntry(number, int(catalog), int(oid), kind, schema, tag, create, drop, needs)
