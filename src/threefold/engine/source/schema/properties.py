"""Reads the properties that change in place: defaults, checks, partitions, owners, privileges, comments and others."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from importlib.resources import files

from threefold.engine.source.config import SourceConfig
from threefold.engine.source.session import Session
from threefold.kernel.sql_text import literal


@dataclass(frozen=True, slots=True)
class Property:
    rank: int
    statement: str
    undo: str | None

    @property
    def key(self) -> str:
        """Identifies the property on both servers, which may print its expression differently."""
        return self.undo or self.statement.partition(" SET EXPRESSION AS (")[0]


async def read(
    session: Session, config: SourceConfig, database: str, omitted: Iterable[int] = ()
) -> dict[str, Property]:
    """``database``: the copy's. ``omitted``: tables that the copy does not have; their sequences are omitted too."""
    oids = f"'{{{','.join(map(str, omitted))}}}'::oid[]"
    rows = await session.rows(
        f"WITH schemas AS {config.schemas}, copy_database AS (SELECT {literal(database)}::text), "
        f"omitted AS (SELECT unnest({oids}) UNION SELECT objid FROM pg_depend WHERE refobjid = ANY ({oids}) "
        f"AND deptype IN ('a', 'i')),\n{files(__package__).joinpath('properties.sql').read_text()}"
    )
    return {each.key: each for each in (Property(*row) for row in rows)}
