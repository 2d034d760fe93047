"""Reads what the databases of a server need of a machine: collations, locales, extensions and libraries.

It only reads catalogs, which any role may do that can connect to the database. A database that cannot be read has the
needs that pg_database shows.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass, field, replace
from typing import Any, Final

from threefold.kernel.errors import ThreefoldError, Unavailable
from threefold.postgres.build import BUILD_OF_SERVER
from threefold.postgres.collations import IN_USE, USES_CHAR_SIGN, digests_query
from threefold.postgres.sql import read_only_session
from threefold.storage.vault.server_record import Collation, DatabaseNeeds, ServerInstallation

Rows = Callable[[str], Awaitable[list[dict[str, Any]]]]  # runs a query in one database; raises ThreefoldError

UNKNOWN_ORDER: Final = "unknown"  # takes the place of a digest, and so differs from the order of every machine
_DATABASE_S: Final = 10.0
# Without template0, which has nothing that depends on a machine, and databases whose DROP was interrupted.
DATABASES: Final = """\
SELECT datname::text AS name, datallowconn AS open, datlocprovider::text AS provider, datcollate, datctype,
       coalesce(to_jsonb(d) ->> 'datlocale', to_jsonb(d) ->> 'daticulocale', datcollate) AS locale,
       coalesce(to_jsonb(d) ->> 'daticurules', '') AS rules, pg_encoding_to_char(encoding)::text AS encoding,
       coalesce(datcollversion, '') AS version, coalesce(pg_database_collation_actual_version(oid), '') AS actual
  FROM pg_database d WHERE datname <> 'template0' AND datconnlimit <> -2 ORDER BY datname"""
_CONTENTS: Final = f"""\
SELECT ARRAY(SELECT extname::text FROM pg_extension ORDER BY 1) AS extensions,
       ARRAY(SELECT DISTINCT probin FROM pg_proc WHERE probin <> '' AND oid >= 16384 ORDER BY 1) AS libraries,
       EXISTS (SELECT FROM pg_attribute WHERE attcompression = 'l') AS lz4,
       ARRAY(SELECT c.oid::regclass::text FROM pg_index i JOIN pg_class c ON c.oid = i.indexrelid
              WHERE c.relkind = 'i' AND c.relpersistence <> 't' AND {USES_CHAR_SIGN} ORDER BY 1) AS char_indexes
"""  # noqa: S608 - only a constant is inserted
_INSTALLATION: Final = f"""\
SELECT split_part(current_setting('server_version'), ' ', 1) AS version,
       coalesce(substring(version() FROM '-(musl)'), (SELECT pg_collation_actual_version(oid) FROM pg_collation
                  WHERE collprovider = 'c' AND collcollate !~* '^(C|POSIX)([.]|$)' LIMIT 1), '') AS libc,
       coalesce((SELECT pg_collation_actual_version(oid) FROM pg_collation
                  WHERE collname = 'und-x-icu' LIMIT 1), '') AS icu,
       ARRAY(SELECT name::text FROM pg_available_extensions ORDER BY 1) AS extensions,
       ARRAY(SELECT DISTINCT collcollate FROM pg_collation WHERE collprovider = 'c' ORDER BY 1) AS locales,
       {BUILD_OF_SERVER} AS build"""  # noqa: S608 - only a constant is inserted
_EVERYWHERE: Final = frozenset({"C", "POSIX"})


@dataclass(slots=True)
class CollationReader:
    """Measures the collations of one server. Each definition is measured once, which takes about 0.2 s."""

    _digests: dict[Collation, Mapping[str, str]] = field(default_factory=dict)
    _unanswered: set[Collation] = field(default_factory=set)

    async def in_use(self, rows: Rows) -> dict[int, Collation]:
        """Return the collations that one database uses, by OID, with digests of how each sorts and changes case.

        ``rows`` runs a query in that database. A collation that cannot be measured has no digests.
        """
        found = {}
        for row in await rows(IN_USE):
            collation = Collation(**{name: value for name, value in row.items() if name not in {"oid", "name"}})
            if collation.definition not in self._digests:
                try:
                    (digests,) = await rows(digests_query(row["name"], deterministic=collation.deterministic))
                    self._digests[collation.definition] = digests
                except Unavailable:
                    self._unanswered.add(collation.definition)
                except ThreefoldError:
                    pass  # its locale is missing, or the role may not use its schema
            found[row["oid"]] = self.with_digests(collation)
        return found

    def with_digests(self, collation: Collation) -> Collation:
        """Return the collation with the digests that were measured for its definition, or with empty ones."""
        digests = self._digests.get(collation.definition, {})
        return replace(collation, sorting=digests.get("sorting", ""), casing=digests.get("casing", ""))

    def for_record(self, collation: Collation) -> Collation:
        """Return the collation as a recovery has to know it.

        Without digests, a recovery compares versions. C.utf8 and the locales of musl have none, so after a timeout
        their order is recorded as unknown.
        """
        collation = self.with_digests(collation)
        is_unknown = collation.definition in self._unanswered and not (collation.sorting or collation.actual)
        return replace(collation, sorting=UNKNOWN_ORDER) if is_unknown else collation


def listed_needs(row: Mapping[str, Any]) -> DatabaseNeeds:
    """Derive what a database needs of a machine from its row of `DATABASES`, without connecting to it."""
    locales = tuple(sorted({row["datcollate"], row["datctype"]} - _EVERYWHERE))
    own = Collation(
        row["provider"],
        row["locale"],
        row["version"],
        ctype=row["datctype"] if row["provider"] == "c" else "",
        encoding=row["encoding"],
        rules=row["rules"],
        actual=row["actual"],
    )
    uses_library = own.provider == "i" or (own.provider == "c" and bool(locales))
    return DatabaseNeeds(row["name"], (own,) if uses_library else (), locales=locales, encoding=row["encoding"])


async def with_contents(listed: DatabaseNeeds, rows: Rows, collations: Mapping[int, Collation]) -> DatabaseNeeds:
    """Add to a database's needs what the objects inside it need, such as collations, extensions and libraries.

    ``rows`` runs a query in that database. Raises ThreefoldError.
    """
    (row,) = await rows(_CONTENTS)
    return replace(
        listed,
        collations=tuple(dict.fromkeys(collations.values())),
        extensions=tuple(row["extensions"]),
        libraries=tuple(row["libraries"]),
        lz4=row["lz4"],
        char_indexes=tuple(row["char_indexes"]),
    )


async def read_needs(dsn: str, application_name: str) -> tuple[tuple[DatabaseNeeds, ...], ServerInstallation]:
    """Read what each database of a server needs of a machine, and what the server's own machine offers.

    Only databases that accept clients are included. Raises ThreefoldError.
    """
    async with read_only_session(dsn, application_name=application_name) as sql:
        listed = [listed_needs(row) for row in await sql.rows(DATABASES) if row["open"]]
        (row,) = await sql.rows(_INSTALLATION)
    reader, found = CollationReader(), {each.name: each for each in listed if each.name != "template1"}
    for name, database in found.items():
        with suppress(ThreefoldError):
            session = read_only_session(dsn, dbname=name, application_name=application_name, timeout_s=_DATABASE_S)
            async with session as sql:
                found[name] = await with_contents(database, sql.rows, await reader.in_use(sql.rows))
    # A database that is not readable often has the collation of one that is.
    databases = (replace(each, collations=tuple(map(reader.for_record, each.collations))) for each in found.values())
    locales = tuple(each for each in row["locales"] if each not in _EVERYWHERE)
    installation = ServerInstallation(
        row["version"], row["libc"], row["icu"], tuple(row["extensions"]), locales, tuple(row["build"])
    )
    return tuple(databases), installation
