"""Reads the properties that change in place: defaults, checks, partitions, owners, privileges, comments and others."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from importlib.resources import files

from threefold.features.managed_database.config import SourceConfig
from threefold.features.managed_database.source_session import SourceSession
from threefold.kernel.output.sql_text import literal


@dataclass(frozen=True, slots=True)
class Property:
    """One property of an object, such as a default or a privilege, with the ``statement`` that sets it.

    ``undo`` removes it, and is None if setting another value replaces it. Properties are set in the order of ``rank``.
    """

    rank: int
    statement: str
    undo: str | None

    @property
    def key(self) -> str:
        """Return a text that identifies the property on both servers, which may print its expression differently."""
        return self.undo or self.statement.partition(" SET EXPRESSION AS (")[0]


async def read(
    session: SourceSession, config: SourceConfig, database: str, omitted: Iterable[int] = ()
) -> dict[str, Property]:
    """Read the properties of all objects in the copied schemas of the session's database, by their keys.

    ``database`` is the name of the copy's database, for the statements. ``omitted`` has the OIDs of tables that the
    copy does not have; their sequences are omitted too.
    """
    oids = f"'{{{','.join(map(str, omitted))}}}'::oid[]"
    rows = await session.rows(
        f"WITH schemas AS {config.schemas}, copy_database AS (SELECT {literal(database)}::text), "
        f"omitted AS (SELECT unnest({oids}) UNION SELECT objid FROM pg_depend WHERE refobjid = ANY ({oids}) "
        f"AND deptype IN ('a', 'i')),\n{files(__package__).joinpath('properties.sql').read_text()}"
    )
    return {each.key: each for each in (Property(*row) for row in rows)}
