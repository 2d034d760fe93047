"""Names the tables of damaged pages, and keeps them in ``beacons/damaged-pages`` for `status` and the alerts.

The beacon has an entry for the primary and one for the standby. Each snapshot replaces the entry of the server that it
has read, except for the files of which it has read only the changes. Entries of another timeline are dropped, because a
switch or a recovery has replaced their server.
"""

from __future__ import annotations

from collections.abc import Container, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from operator import attrgetter
from typing import Final

from threefold.kernel.clock import Clock
from threefold.kernel.crypto.keys import Keyring
from threefold.kernel.crypto.sealed_document import DocumentFormat
from threefold.kernel.errors import ThreefoldError
from threefold.kernel.output.remedy import Command, Remedy
from threefold.kernel.parsing.json_records import Mandatory, reader_of
from threefold.postgres.replication.base_backup import FailedFile, RelationDataFile
from threefold.postgres.sql import read_only_session
from threefold.storage.stores.beacons import Beacon
from threefold.storage.stores.store import ObjectStore
from threefold.storage.vault import manifest
from threefold.storage.vault.manifest import DamagedFile

KEY: Final = "beacons/damaged-pages"
_MAX_FILES: Final = 50
_COPY: Final = ("--into", "/var/tmp/good-copy", "--start", "--port", "5544", "--isolated", "--no-files")  # noqa: S108
_APPLICATION: Final = "threefold look"
_DATABASES: Final = "SELECT oid::bigint, datname FROM pg_database"
# The relation, and the table that an index or a TOAST table belongs to.
_RELATIONS: Final = """
SELECT f.path, c.relkind::text AS kind, c.oid::regclass::text AS name,
       coalesce(toasted.oid, i.indrelid)::regclass::text AS owner
FROM unnest(%s::text[], %s::oid[], %s::oid[]) f(path, tablespace, number)
JOIN pg_class c ON c.oid = pg_filenode_relation(f.tablespace, f.number)
LEFT JOIN pg_index i ON i.indexrelid = c.oid
LEFT JOIN pg_class toasted ON toasted.reltoastrelid = coalesce(i.indrelid, c.oid)
"""
_KINDS: Final = {"r": "table", "i": "index", "t": "TOAST table", "m": "materialized view", "S": "sequence"}


@dataclass(frozen=True, slots=True)
class ServerDamage:
    """The damaged pages that snapshots have found on one server.

    ``server`` is "primary" or "standby", and ``history`` is its system identifier and timeline. ``since`` is the time
    of the first finding, in ISO 8601.
    """

    server: str
    history: str
    since: str
    files: tuple[DamagedFile, ...]

    @property
    def text(self) -> str:
        """Return the sentence that tells the operator which server has damaged pages, and where."""
        return f"the {self.server} has damaged pages: {manifest.damage_text(self.files)}"

    @property
    def hint(self) -> str:
        """Return the advice on how to repair the damage, which differs for the primary and the standby."""
        if self.server == "standby":
            until_then = Command("snapshot", "--from", "primary")
            return Remedy(Command("standby", "--rebuild").quoted, " replaces it; until then: ", until_then.quoted)
        return Remedy(
            "check the disk, and rebuild a damaged index. The stores keep the last good snapshot, so this copy has a "
            "table's rows: ",
            Command("recover", *_COPY).quoted,
            ". Put them into a new table, and drop the damaged one; then: ",
            Command("snapshot", "--full", "--from", "primary").quoted,
            ". For a snapshot with the damage: ",
            Command("snapshot", "--allow-damaged-pages").quoted,
        )


@dataclass(frozen=True, slots=True)
class KnownDamage:
    """The content of the beacon: the damage of each server. The copy with the highest ``number`` counts."""

    number: Mandatory[int] = 0
    servers: Mandatory[tuple[ServerDamage, ...]] = ()

    def after(self, found: ServerDamage, unread: Container[str] | None) -> tuple[ServerDamage, ...]:
        """Return the beacon's entries after a snapshot has ``found`` this damage, or none, on one server.

        ``unread`` has the files that the snapshot has not read whole, whose earlier damage therefore stays. It is None
        if the snapshot has read all files.
        """
        current = {each.server: each for each in self.servers if each.history == found.history}
        if before := current.pop(found.server, None):
            kept = [each for each in before.files if unread is not None and (not each.path or each.path in unread)]
            files = {each.path: each for each in (*kept, *found.files)}
            found = replace(before, files=tuple(files.values()))
        return tuple(sorted((each for each in (*current.values(), found) if each.files), key=lambda each: each.server))


_BEACON: Final[Beacon[KnownDamage]] = Beacon(
    KEY, DocumentFormat("damaged pages"), reader_of(KnownDamage), order=attrgetter("number"), timeout_s=5.0
)


async def read_damage(stores: Mapping[str, ObjectStore], keyring: Keyring) -> KnownDamage | None:
    """Read from the stores which damaged pages are known, or return None if too few stores answer."""
    copies = await _BEACON.read(stores, keyring)
    return (copies.newest or KnownDamage()) if copies.is_known else None


async def record_damage(
    stores: Mapping[str, ObjectStore],
    keyring: Keyring,
    clock: Clock,
    found: ServerDamage,
    unread: Container[str] | None,
) -> bool:
    """Update the beacon with what a snapshot has found, and return whether it is up to date on two stores.

    ``unread`` is as in `KnownDamage.after`.
    """
    known = await read_damage(stores, keyring)
    if known is None:
        return False
    servers = known.after(found, unread)
    if servers == known.servers:
        return True
    return await _BEACON.publish(stores, KnownDamage(known.number + 1, servers), keyring, clock, wait_for_all=True)


async def with_relations(failed: Sequence[FailedFile], dsn: str) -> tuple[DamagedFile, ...]:
    """Describe the files that have damaged pages, with the table or index to which each belongs.

    The names are looked up as far as the server at ``dsn`` answers. Only the first `_MAX_FILES` files are described,
    and one further entry stands for all others.
    """
    first, others = failed[:_MAX_FILES], failed[_MAX_FILES:]
    names = await _relation_names([each.file for each in first], dsn) if dsn else {}
    files = tuple(DamagedFile(each.file.path, each.pages, each.blocks, names.get(each.file.path, "")) for each in first)
    return files if first and not others else (*files, DamagedFile("", sum(each.pages for each in others) or 1))


async def _relation_names(files: Sequence[RelationDataFile], dsn: str) -> dict[str, str]:
    """Ask the server which table or index each of these files holds, and return a description by path.

    Only the database is named if the role may not connect to it, or if its catalog is damaged.
    """
    names: dict[str, str] = {}
    databases: dict[int, str | None] = {0: None}
    with suppress(ThreefoldError):
        async with read_only_session(dsn, application_name=_APPLICATION) as link:
            databases |= {row["oid"]: _text(row["datname"]) for row in await link.rows(_DATABASES)}
    for oid, database in databases.items():
        if not (inside := [each for each in files if each.database == oid]):
            continue
        names |= {each.path: f"database {database}" for each in inside if database}
        columns = zip(*((each.path, each.tablespace, each.number) for each in inside), strict=True)
        with suppress(ThreefoldError):
            async with read_only_session(dsn, dbname=database, application_name=_APPLICATION) as link:
                for row in await link.rows(_RELATIONS, *map(list, columns)):
                    owner = f" of table {_text(row['owner'])}" if row["owner"] else ""
                    name = f"{_KINDS.get(_text(row['kind']), 'relation')} {_text(row['name'])}{owner}"
                    names[_text(row["path"])] = f"{name} in database {database}" if database else name
    return names


def _text(value: str | bytes) -> str:
    """Return a value of a query as text: psycopg returns bytes from a database with the encoding SQL_ASCII."""
    return value if isinstance(value, str) else value.decode(errors="replace")
