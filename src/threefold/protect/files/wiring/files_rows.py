"""Says from the settings how the sets of files belong to the databases and their rows."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

from threefold.kernel.errors import ThreefoldError
from threefold.protect.applications.database_pattern import includes, is_pattern
from threefold.protect.applications.left_out import DATABASE, LEFT_OUT, Coverage
from threefold.protect.files.rows.row_findings import RowSource
from threefold.settings.sections.files_section import FileSet
from threefold.settings.sections.sections import Settings


def row_source(own: FileSet, settings: Settings) -> RowSource | None:
    """Describe the rows of a set, if it has a query for them."""
    if not (own.database and own.references):
        return None
    return RowSource(own.database, own.references, own.path, other_databases(own, settings))


def other_databases(own: FileSet, settings: Settings) -> tuple[str, ...]:
    """List the databases that a pattern in the set's `database` does not stand for, as names or patterns.

    They are those accepted as unprotected, and those whose folder another set has elsewhere: a second installation of
    the application may use the same server.
    """
    if not is_pattern(own.database):
        return ()
    starts = (f"{DATABASE}:", f"{LEFT_OUT}/{DATABASE}/")  # of the gap's key, and of its finding's id
    accept = settings.system.accept
    found = [each.removeprefix(start) for start in starts for each in accept if each.startswith(start)]
    for other in settings.files:
        path, database = Path(other.path), other.database
        if database is None or other.is_bucket or path.is_relative_to(own.path):
            continue
        is_narrower = database != own.database and includes(own.database, database)
        if is_narrower and (path.name == database or other.references == own.references):
            found.append(database)
    return tuple(found)


async def references_by_database(settings: Settings, dsn: str) -> dict[str, list[str]]:
    """List the queries of each database that a set names. The primary at ``dsn`` says which ones a pattern names."""
    from threefold.protect.files.rows.row_queries import databases_of  # noqa: PLC0415 - `status` does not need it

    found: dict[str, list[str]] = {}
    for rows in filter(None, (row_source(each, settings) for each in settings.files)):
        with suppress(ThreefoldError):  # `status` says what is not looked up
            for database in await databases_of(dsn, rows):
                found.setdefault(database, []).append(rows.references)
    return found


def coverage_of(sets: Sequence[FileSet], accept: Sequence[str]) -> Coverage:
    """Describe what the sets cover, for the search for files that they leave out."""
    return Coverage(
        tuple(each.name for each in sets),
        accept,
        {each.name: each.database for each in sets if each.database},
        tuple(each.name for each in sets if each.is_bucket),
        tuple(each.name for each in sets if each.references),
        {each.name: _paths(each) for each in sets if not each.is_bucket},
        {each.name: each.exclude for each in sets},
    )


def _paths(files: FileSet) -> tuple[Path, ...]:
    """List the paths that the settings give to a set, that of the first site first."""
    return tuple(Path(each) for each in (files.path, files.recovery_path) if each)
