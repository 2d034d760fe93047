"""Adds and renames the labels of enums in place. `schema_pass.py` replaces an enum after any other change."""

from __future__ import annotations

from collections.abc import Iterator

from threefold.features.managed_database.config import SourceConfig
from threefold.features.managed_database.source_session import SourceSession
from threefold.kernel.output.sql_text import literal


async def read(session: SourceSession, config: SourceConfig) -> dict[str, list[str]]:
    """Return the labels of each enum in the copied schemas, in their order, by the name of the type."""
    return dict(
        await session.rows(
            "SELECT t.oid::regtype::text, array_agg(enumlabel::text ORDER BY enumsortorder) FROM pg_type t "
            f"JOIN pg_enum ON enumtypid = t.oid WHERE typnamespace IN {config.schemas} GROUP BY t.oid"
        )
    )


async def update(copy: SourceSession, config: SourceConfig, wanted: dict[str, list[str]]) -> None:
    """Add and rename labels of the copy's enums, so that they have the ``wanted`` ones where that suffices.

    Call it outside a transaction: a new label can be used only after its commit.
    """
    for name, labels in (await read(copy, config)).items():
        for change in _changes(labels, wanted.get(name, labels)):
            await copy.rows(f"ALTER TYPE {name} {change}")


def _changes(have: list[str], want: list[str]) -> Iterator[str]:
    """Yield the clauses of ALTER TYPE that turn one enum's labels ``have`` into ``want``.

    It yields nothing unless labels were only added or only renamed.
    """
    if [each for each in want if each in have] == have:
        for position, label in enumerate(want):
            if label not in have:
                place = f"AFTER {literal(want[position - 1])}" if position else f"BEFORE {literal(have[0])}"
                yield f"ADD VALUE {literal(label)} {place}"
    elif len(have) == len(want):
        renamed = [(old, new) for old, new in zip(have, want, strict=True) if old != new]
        if all(old not in want and new not in have for old, new in renamed):
            yield from (f"RENAME VALUE {literal(old)} TO {literal(new)}" for old, new in renamed)
