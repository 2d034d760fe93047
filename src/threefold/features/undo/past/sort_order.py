"""Keeps the past copy from using indexes that are wrong on this machine.

The copy is read-only, so it cannot rebuild an index that the primary has sorted differently. A lookup through it would
miss rows, and an undo would then restore too little. The copy's sessions read whole tables instead, which is slower.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Any, Final

import psycopg

from threefold.features.undo.session import Session, error_text
from threefold.kernel.errors import Unavailable
from threefold.protect.snapshot.database_needs import CollationReader
from threefold.recover.machine.check import MachineCheck
from threefold.recover.machine.sort_changes import change_of

_WITHOUT_INDEXES: Final = dict.fromkeys(
    (
        "enable_indexscan",
        "enable_indexonlyscan",
        "enable_bitmapscan",
        "enable_partition_pruning",
        "constraint_exclusion",
    ),
    "off",
)


@dataclass
class SortOrderGuard:
    """Switches off the indexes in sessions of a past copy where they may be sorted for another machine.

    ``other_timeline`` says that the log passes a promotion, after which another machine may have rebuilt the indexes.
    """

    machine: MachineCheck
    other_timeline: bool
    _reader: CollationReader = field(default_factory=CollationReader)
    _noted: bool = False

    async def restrict(self, session: Session) -> None:
        """Switch the indexes off in this session, if a collation of its database may behave differently here."""

        async def rows(query: str) -> list[dict[str, Any]]:
            """Run a query of the collation reader in the past copy, and return its rows as dictionaries."""
            try:
                cursor = await session.connection.execute(query.encode())
            except psycopg.Error as error:
                raise Unavailable(f"cannot read the past copy: {error_text(error)}") from error
            names = [each.name for each in cursor.description or ()]
            return [dict(zip(names, row, strict=True)) for row in await cursor.fetchall()]

        collations = (await self._reader.in_use(rows)).values()
        differs = self.machine.other_processor or any(change_of(each, self.machine.recorded) for each in collations)
        if differs and not self._noted:
            self._noted = True
            self.machine.progress.note("this machine sorts text differently: the past copy reads without its indexes")
        # On a busy primary the measurement can time out, and equal versions do not prove an equal order.
        measured = {each.definition for each in self.machine.recorded if each.sorting}
        is_unknown = any(each.definition not in measured for each in collations)
        if differs or is_unknown or (self.other_timeline and collations):
            await session.configure(_WITHOUT_INDEXES)
