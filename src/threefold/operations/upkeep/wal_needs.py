"""Determines from which LSN on each part of the log is needed. Pure.

LSNs of different parts (quorum/parts.py) are not comparable: a server that was restored to an earlier state writes the
same LSNs again. So the LSN that snapshots need is tracked for each part separately.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass

from threefold.kernel.lsn import Lsn
from threefold.operations.upkeep.lost_objects import wal_begin
from threefold.storage.quorum import object_keys
from threefold.storage.quorum.parts import part_of
from threefold.storage.vault.manifest import Summary


@dataclass(frozen=True, slots=True)
class WalNeeds:
    """Tells which segments of the log are needed.

    ``begins`` maps a part of the log to its first needed LSN. A part without an entry is needed in full if it is
    ``newest`` or later, and otherwise not at all.
    """

    begins: Mapping[int, Lsn]
    newest: int

    def needs(self, key: str, segment_bytes: int) -> bool:
        """Decide whether the segment under ``key`` holds needed log. Any other kind of key counts as needed."""
        at = object_keys.segment_of(key)
        if at is None:
            return True
        part, end = part_of(at[0]), (at[1] + 1) * segment_bytes
        begin = self.begins.get(part)
        return part >= self.newest if begin is None else end > begin


def first_needed_lsns(snapshots: Iterable[Summary]) -> dict[int, Lsn]:
    """Return for each part of the log the first LSN that these snapshots need."""
    found: dict[int, Lsn] = {}
    for snapshot in snapshots:
        begin = wal_begin(snapshot)
        found[snapshot.part] = min(begin, found.get(snapshot.part, begin))
    return found
