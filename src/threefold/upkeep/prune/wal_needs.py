"""Determines which segments of the log the snapshots need. Pure.

LSNs of different parts (quorum/parts.py) are not comparable: a server that was restored to an earlier state writes the
same LSNs again. So the LSN that snapshots need is tracked for each part separately.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass

from threefold.kernel.lsn import Lsn
from threefold.storage.quorum import object_keys
from threefold.storage.quorum.parts import part_of
from threefold.storage.vault.manifest import Summary


@dataclass(frozen=True, slots=True)
class WalNeeds:
    """Tells which segments of the log are needed.

    ``begins`` maps a part of the log to the LSN from which all of it is needed. A part without an entry is needed in
    full if it is ``newest`` or later. Before that, only the ``singles`` need log: each from its start to its stop.
    """

    begins: Mapping[int, Lsn]
    newest: int
    singles: Sequence[Summary] = ()

    @classmethod
    def of(cls, snapshots: Iterable[Summary], newest: int) -> WalNeeds:
        """Return what these snapshots need."""
        snapshots = list(snapshots)
        begins = first_needed_lsns(each for each in snapshots if not each.is_single)
        return cls(begins, newest, [each for each in snapshots if each.is_single])

    def needs(self, key: str, segment_bytes: int) -> bool:
        """Decide whether the segment under ``key`` holds needed log. Any other kind of key counts as needed."""
        at = object_keys.segment_of(key)
        if at is None:
            return True
        part = part_of(at[0])
        end = (at[1] + 1) * segment_bytes
        start = end - segment_bytes
        if any(each.part == part and each.wal_begin < end and start < each.stop for each in self.singles):
            return True
        begin = self.begins.get(part)
        return part >= self.newest if begin is None else end > begin

    def ranges(self, part: int, end: Lsn) -> list[tuple[Lsn, Lsn]]:
        """Return the start and the stop of each range of WAL that must exist in a part that ends at ``end``."""
        singles = [(each.wal_begin, each.stop) for each in self.singles if each.part == part]
        return [*singles, (self.begins.get(part, end), end)]


def first_needed_lsns(snapshots: Iterable[Summary]) -> dict[int, Lsn]:
    """Return for each part of the log the first LSN that these snapshots need."""
    found: dict[int, Lsn] = {}
    for snapshot in snapshots:
        begin = snapshot.wal_begin
        found[snapshot.part] = min(begin, found.get(snapshot.part, begin))
    return found


def ends_by_part(keys: Iterable[str], segment_bytes: int) -> dict[int, int]:
    """Return for each part of the log the end of the last segment among these object keys."""
    found: dict[int, int] = {}
    for key in keys:
        at = object_keys.segment_of(key)
        if at is not None:
            part = part_of(at[0])
            found[part] = max((at[1] + 1) * segment_bytes, found.get(part, 0))
    return found
