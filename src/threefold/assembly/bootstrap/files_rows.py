"""Says from the settings how the sets of files belong to the databases and their rows."""

from __future__ import annotations

from collections.abc import Sequence

from threefold.assembly.settings.files import FileSet
from threefold.engine.files.row_findings import RowSource
from threefold.engine.health.left_out import Coverage


def row_source(own: FileSet) -> RowSource | None:
    """Describe the rows of a set, if it has a query for them."""
    return RowSource(own.database, own.references, own.path) if own.database and own.references else None


def references_by_database(sets: Sequence[FileSet]) -> dict[str, list[str]]:
    """List the queries of each database that a set names."""
    names = dict.fromkeys(each.database for each in sets if each.database)
    return {name: [each.references for each in sets if each.database == name and each.references] for name in names}


def coverage_of(sets: Sequence[FileSet], accept: Sequence[str]) -> Coverage:
    """Describe what the sets cover, for the search for files that they leave out."""
    return Coverage(
        tuple(each.name for each in sets),
        accept,
        {each.name: each.database for each in sets if each.database},
        tuple(each.name for each in sets if each.is_bucket),
        tuple(each.name for each in sets if each.references),
    )
