"""Finds the files that a write brings back into use: the rows of each reference query that are new through it.

The query runs before and after the write, in its transaction, so it covers cascades and triggers. A row that the
application commits in between is new too, but its file exists.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field

from threefold.engine.files.referenced_set import ReferencedSet
from threefold.engine.files.references import Reference, batches, normalised, read_only
from threefold.engine.undo.session import Session
from threefold.kernel.errors import BadInput, ThreefoldError, Unavailable


@dataclass
class Returned:
    """The new references of a set. ``error``: why they are unknown."""

    files: ReferencedSet
    table: str
    query: str = ""
    references: list[Reference] = field(default_factory=list)
    error: ThreefoldError | None = None

    async def read_before(self, session: Session) -> None:
        columns = "path bytea, size bigint, algorithm int, checksum bytea"
        await session.run(f"CREATE TEMPORARY TABLE {self.table} ({columns}) ON COMMIT DROP")
        try:
            async with read_only(session.connection, self.files.name):
                self.query = await normalised(session.connection, self.files.name, self.files.references or "")
                await session.run(f"INSERT INTO {self.table} {self.query}")
        except (BadInput, Unavailable) as error:
            self.error = error

    async def read_after(self, session: Session) -> None:
        if self.error:
            return
        try:
            async with read_only(session.connection, self.files.name):
                async for batch in batches(session.connection, f"{self.query} EXCEPT TABLE {self.table} ORDER BY 1"):
                    self.references += batch
        except (BadInput, Unavailable) as error:
            self.error = error


async def references_before(session: Session, sets: Sequence[ReferencedSet]) -> list[Returned]:
    """Call it before the write locks a row. It leaves out the sets of other databases."""
    database = await session.value("SELECT current_database()") if sets else None
    own = (each for each in sets if each.references and each.database == database)
    found = [Returned(each, f"pg_temp.threefold_references_{number}") for number, each in enumerate(own)]
    for each in found:
        await each.read_before(session)
    return found
