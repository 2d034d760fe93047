"""Says from the settings which queries the files agent runs on the primary."""

from __future__ import annotations

from collections.abc import Sequence

from threefold.assembly.settings.files import FileSet
from threefold.engine.files.row_findings import RowSource


def row_source(sets: Sequence[FileSet], own: FileSet) -> RowSource | None:
    """Describe the rows of one of ``sets``. Only the first set of a database reports on its application."""
    if own.database is None:
        return None
    first = next(each for each in sets if each.database == own.database)
    has_bucket = any(each.is_bucket for each in sets)
    return RowSource(own.database, own.references or "", own.path, first.name == own.name, has_bucket)


def references_by_database(sets: Sequence[FileSet]) -> dict[str, list[str]]:
    """List the queries of each database that a set names."""
    names = dict.fromkeys(each.database for each in sets if each.database)
    return {name: [each.references for each in sets if each.database == name and each.references] for name in names}
