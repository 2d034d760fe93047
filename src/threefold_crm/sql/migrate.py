"""Schema migrations: bring a database to the schema of this version.

A migration set is a folder of numbered SQL files (``001-core.sql``). They are applied in order, each once. The CRM and
the edge have one set each. The table ``crm.migrations`` records each applied file with its checksum. A file that was
modified after it was applied is refused, because the database would no longer match the files. All migrations run in
one transaction under an advisory lock: several processes can start concurrently, and a failure rolls everything back.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from importlib.resources import files
from importlib.resources.abc import Traversable
from typing import Any

import psycopg

from threefold.kernel.errors import Refused

_ADVISORY_LOCK_KEY = 0x7EF01D  # arbitrary; unique among the advisory locks of this database

_CREATE_MIGRATIONS_TABLE = """
    CREATE SCHEMA IF NOT EXISTS crm;
    CREATE TABLE IF NOT EXISTS crm.migrations (
        set text NOT NULL, number integer NOT NULL, name text NOT NULL, checksum text NOT NULL,
        applied_at timestamptz NOT NULL DEFAULT now(), PRIMARY KEY (set, number))
"""
# Tables of extensions, such as PostGIS, and of Threefold itself are no application.
_FOREIGN_TABLES = """
    WITH tables AS (
        SELECT c.oid, nspname, relname FROM pg_class c JOIN pg_namespace n ON n.oid = relnamespace
        WHERE relkind IN ('r', 'p') AND nspname !~ '^(pg_|information_schema$|threefold_)')
    SELECT relname::text FROM tables t
    WHERE NOT EXISTS (SELECT FROM pg_depend WHERE classid = 'pg_class'::regclass AND objid = t.oid AND deptype = 'e')
      AND NOT EXISTS (SELECT FROM tables JOIN pg_attribute ON attrelid = oid
                      WHERE (nspname, relname, attname) = ('crm', 'migrations', 'set'))
    ORDER BY 1 LIMIT 3
"""


@dataclass(frozen=True, slots=True)
class Migration:
    set: str
    number: int
    name: str
    text: str

    @property
    def checksum(self) -> str:
        return hashlib.sha256(self.text.encode()).hexdigest()


def read_set(name: str, folder: Traversable) -> list[Migration]:
    """The migrations of one folder, ordered by number."""
    migrations = [
        Migration(name, int(entry.name.partition("-")[0]), entry.name, entry.read_text(encoding="utf-8"))
        for entry in folder.iterdir()
        if entry.name.endswith(".sql")
    ]
    return sorted(migrations, key=lambda migration: migration.number)


def crm_set() -> list[Migration]:
    return read_set("crm", files("threefold_crm.sql.schema"))


def refuse_foreign_database(connection: psycopg.Connection[Any]) -> None:
    """Raise Refused if the database has the tables of another application, and not yet those of the CRM."""
    with connection.transaction():
        names = [name for (name,) in connection.execute(_FOREIGN_TABLES)]
    if names:
        raise Refused(
            f"the database {connection.info.dbname} holds another application, with tables such as "
            f"{', '.join(names)}; nothing was created",
            hint="for a disaster plan for that application, remove [crm] and set up an emergency desk: "
            "docs/howto/emergency-desk.md\nTo run the included CRM, name a database of its own in [crm] dsn, or agree "
            "to its tables in this one with share_database = true",
        )


def migrate(connection: psycopg.Connection[Any], *sets: Sequence[Migration]) -> list[Migration]:
    """Apply the pending migrations of ``sets`` (default: the CRM's own set) and return them.

    The connection's role must own the tables. If the caller has an open transaction, the migrations are part of it.
    """
    applied = []
    with connection.transaction(), connection.cursor() as cursor:
        cursor.execute("SELECT pg_advisory_xact_lock(%s)", (_ADVISORY_LOCK_KEY,))
        cursor.execute(_CREATE_MIGRATIONS_TABLE)
        for migrations in sets or (crm_set(),):
            for migration in _pending(cursor, migrations):
                cursor.execute(migration.text.encode())
                cursor.execute(
                    "INSERT INTO crm.migrations (set, number, name, checksum) VALUES (%s, %s, %s, %s)",
                    (migration.set, migration.number, migration.name, migration.checksum),
                )
                applied.append(migration)
    return applied


def _pending(cursor: psycopg.Cursor[Any], migrations: Sequence[Migration]) -> Iterator[Migration]:
    """The migrations that are not applied yet. Raises Refused if the database and the files do not match."""
    if not migrations:
        return
    name = migrations[0].set
    cursor.execute("SELECT number, name, checksum FROM crm.migrations WHERE set = %s", (name,))
    applied = {number: (file, checksum) for number, file, checksum in cursor.fetchall()}
    known = {migration.number for migration in migrations}
    if len(known) != len(migrations):
        raise Refused(f"two files of the set {name} have the same number")
    newer = sorted(file for number, (file, _) in applied.items() if number not in known)
    if newer:
        raise Refused(
            f"the database has the schema of a newer version: migration {newer[-1]} of the set {name} is unknown",
            hint="install that version or a later one; downgrades are not supported",
        )
    for migration in migrations:
        if migration.number not in applied:
            yield migration
        elif applied[migration.number][1] != migration.checksum:
            raise Refused(
                f"the migration {migration.name} was modified after it was applied to this database",
                hint="restore the file, and put the change into a new migration",
            )
