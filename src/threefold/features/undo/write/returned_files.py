"""Finds the files that a write brings back into use: the rows of each reference query that are new through it.

The query runs before and after the write, in its transaction, so it covers cascades and triggers. A row that the
application commits in between is new too, but its file exists.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field

from threefold.features.undo.session import Session
from threefold.kernel.errors import BadInput, ThreefoldError, Unavailable
from threefold.protect.applications.database_pattern import is_pattern, prefix_of
from threefold.protect.files.rows.databases import has_tables
from threefold.protect.files.rows.referenced_set import ReferencedSet
from threefold.protect.files.rows.references import Reference, batches, normalised, read_only


@dataclass
class Returned:
    """The files of one set that a write brings back into use.

    ``references`` has them after `read_after`. ``error`` says why they are unknown.
    """

    files: ReferencedSet
    table: str
    prefix: bytes = b""  # the folder of the database in the set
    query: str = ""
    references: list[Reference] = field(default_factory=list)
    error: ThreefoldError | None = None

    async def read_before(self, session: Session) -> None:
        """Save in a temporary table which files the rows refer to before the write. A failure is kept in ``error``."""
        columns = "path bytea, size bigint, algorithm int, checksum bytea"
        await session.run(f"CREATE TEMPORARY TABLE {self.table} ({columns}) ON COMMIT DROP")
        try:
            async with read_only(session.connection, self.files.name):
                self.query = await normalised(session.connection, self.files.name, self.files.references or "")
                await session.run(f"INSERT INTO {self.table} {self.query}")
        except (BadInput, Unavailable) as error:
            self.error = error

    async def read_after(self, session: Session) -> None:
        """Collect the files that the rows refer to after the write but not before. A failure is kept in ``error``."""
        if self.error:
            return
        try:
            async with read_only(session.connection, self.files.name):
                async for batch in batches(session.connection, f"{self.query} EXCEPT TABLE {self.table} ORDER BY 1"):
                    self.references += [each.below(self.prefix) for each in batch]
        except (BadInput, Unavailable) as error:
            self.error = error


async def references_before(session: Session, sets: Sequence[ReferencedSet]) -> list[Returned]:
    """Record for each set which files the rows refer to now, so that those that the write adds can be found.

    Call it before the write locks a row. It omits sets without a reference query, and those of other databases.
    """
    database = await session.value("SELECT current_database()") if sets else ""
    own = [each for each in sets if await _has_rows_in(session, database, each)]
    found = [
        Returned(each, f"pg_temp.threefold_references_{number}", prefix_of(each.database, database))
        for number, each in enumerate(own)
    ]
    for each in found:
        await each.read_before(session)
    return found


async def _has_rows_in(session: Session, database: str, files: ReferencedSet) -> bool:
    """Decide whether the set's reference query runs in the session's database."""
    if not (files.references and files.belongs_to(database)):
        return False
    return not is_pattern(files.database) or await has_tables(session.connection, files.references)
