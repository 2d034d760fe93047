"""Runs ``pg_dump --schema-only``. The password is in its environment, which only this user can read."""

from __future__ import annotations

import asyncio
import os
import re
from collections.abc import Iterable
from dataclasses import replace
from pathlib import Path
from typing import Final

from threefold.features.managed_database.config import STATE_SCHEMA, SourceConfig
from threefold.features.managed_database.schema.archive import DumpEntry, entries
from threefold.features.managed_database.session import APPLICATION, Session
from threefold.features.managed_database.yielding import yielding
from threefold.kernel.errors import Unavailable
from threefold.kernel.output.sql_text import identifier
from threefold.postgres.conninfo import checked_conninfo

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


async def dump_source(
    source: Session, pg_dump: Path, config: SourceConfig, unreadable: Iterable[str]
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
        for each in entries(archive)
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
