"""Runs ``pg_dump --schema-only``, and reads the table of contents of its archive.

The password is in pg_dump's environment, which only this user can read.

The archive has the custom format (pg_backup_archiver.c). Unlike the plain format, it separates the objects reliably,
and has the statement that drops each.
"""

from __future__ import annotations

import asyncio
import os
import re
from collections.abc import Iterable
from dataclasses import dataclass, replace
from io import BytesIO
from pathlib import Path
from typing import Final

from threefold.features.managed_database.config import STATE_SCHEMA, SourceConfig
from threefold.features.managed_database.source_session import APPLICATION, SourceSession, yielding
from threefold.kernel.errors import Refused, Unavailable
from threefold.kernel.output.sql_text import identifier
from threefold.postgres.conninfo import checked_conninfo

_VERSIONS: Final = ((1, 14), (1, 15), (1, 16))

_APPLICATION: Final = f"{APPLICATION} pg_dump"
_OPTIONS: Final = (
    "--schema-only",
    "--format=custom",
    "--compress=0",
    "--encoding=UTF8",
    "--no-password",
    "--no-privileges",
    "--no-comments",
    "--no-publications",
    "--no-subscriptions",
    "--no-security-labels",
)
_NOT_OBJECTS: Final = {"ENCODING", "STDSTRINGS", "SEARCHPATH", "DATABASE", "DATABASE PROPERTIES", "USER MAPPING"}
# These entries of a dump are left out, because properties.sql reads them as properties.
_PROPERTIES: Final = {
    "DEFAULT",
    "CHECK CONSTRAINT",
    "TABLE ATTACH",
    "INDEX ATTACH",
    "SEQUENCE OWNED BY",
    "ROW SECURITY",
}
_WITH_COLUMNS: Final = {"TABLE", "FOREIGN TABLE", "MATERIALIZED VIEW"}
# Matches a statement that sets a column's options. Quoted names and texts match as a whole, so nothing in them does.
_COLUMN_OPTIONS: Final = re.compile(
    r"""^(?P<alter>ALTER (?:FOREIGN )?TABLE ONLY (?:[^"\n]|"[^"]*")* SET) \((?P<options>[^()"\n]*)\);\n"""
    r"""|"[^"]*"|'[^']*'""",
    re.MULTILINE,
)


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


def dump_entries(archive: bytes) -> list[DumpEntry]:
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


async def dump_source(
    source: SourceSession, pg_dump: Path, config: SourceConfig, unreadable: Iterable[str]
) -> list[DumpEntry]:
    """Return the objects of the source's schema, without the ``unreadable`` tables. Raises Unavailable.

    The session ``source`` cancels the dump when a migration waits for its locks.
    """
    options = ["--lock-wait-timeout=500", *(f"--exclude-table={name}" for name in unreadable)]
    async with yielding(source, f"application_name = '{_APPLICATION}'"):
        return await _dump(pg_dump, config, config.source_dsn, config.source_password, options)


async def dump_copy(pg_dump: Path, config: SourceConfig, database: str) -> list[DumpEntry]:
    """Return the objects of the schema of a database on the copy's server. Raises Unavailable."""
    return await _dump(pg_dump, config, checked_conninfo(config.copy_dsn, dbname=database), config.copy_password, [])


async def _dump(pg_dump: Path, config: SourceConfig, dsn: str, password: str, options: list[str]) -> list[DumpEntry]:
    """Run pg_dump on one database, and return the objects of its schema that a `SchemaPass` compares.

    Excluded schemas and the provider's event triggers are left out. Raises Unavailable.
    """
    process = await asyncio.create_subprocess_exec(
        pg_dump,
        *_OPTIONS,
        *options,
        *(f"--exclude-schema={identifier(name)}" for name in (STATE_SCHEMA, *config.exclude_schemas)),
        f"--dbname={checked_conninfo(dsn, application_name=_APPLICATION)}",
        env={**os.environ, "PGTZ": "UTC", **({"PGPASSWORD": password} if password else {})},
        stdin=asyncio.subprocess.DEVNULL,
        stdout=asyncio.subprocess.PIPE,
        stderr=asyncio.subprocess.PIPE,
    )
    try:
        archive, errors = await process.communicate()
    finally:
        if process.returncode is None:
            process.kill()
    if process.returncode:
        reason = errors.decode(errors="replace").partition("\n")[0].removeprefix("pg_dump: error: ")
        raise Unavailable(
            f"pg_dump cannot read the schema: {reason}",
            hint=f"a running migration interrupts it; for another program than {pg_dump}, set [recovery] binaries",
        )
    objects = [
        replace(each, create=without_column_versions(each.create)) if each.kind in _WITH_COLUMNS else each
        for each in dump_entries(archive)
        if _is_object(each)
    ]
    # A provider's event trigger has its function in an excluded schema or in an extension.
    functions = {each.id for each in objects if each.kind == "FUNCTION"}
    return [each for each in objects if each.kind != "EVENT TRIGGER" or not functions.isdisjoint(each.needs)]


def without_column_versions(create: str) -> str:
    """Remove the column option pg_attver from a relation's statements.

    PostgreSQL 15.20 sets it for each column by itself. An earlier release's pg_dump, such as that of 18.6, takes it for
    an option of the user, and the server of that release refuses it.
    """

    def rewritten(found: re.Match[str]) -> str:
        """Return a matched statement without pg_attver, or "" if that was its only option. Quoted text stays."""
        if found["alter"] is None:
            return found[0]
        options = [each for each in found["options"].split(", ") if not each.startswith("pg_attver=")]
        return f"{found['alter']} ({', '.join(options)});\n" if options else ""

    return _COLUMN_OPTIONS.sub(rewritten, create)


def _is_object(entry: DumpEntry) -> bool:
    """Decide whether a dump's entry is an object that is created and dropped by itself, and not a mere property.

    Identity columns, the schema ``public`` and attached indexes of partitions have no DROP statement. Of these, only
    the indexes count.
    """
    droppable = entry.kind == "INDEX" or entry.drop.startswith(("DROP", "ALTER", "CREATE OR REPLACE"))
    is_identity = entry.kind == "SEQUENCE" and entry.create.startswith("ALTER")
    return droppable and not is_identity and entry.kind not in _NOT_OBJECTS | _PROPERTIES
