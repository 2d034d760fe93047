"""Determines what the snapshots need for their replay: segments of the log, and the primary's settings. Pure.

**Segments.** LSNs of different parts (storage/quorum/log_parts.py) are not comparable: a server that was restored to an
earlier state writes the same LSNs again. So the LSN that snapshots need is tracked for each part separately.

**Documents with the primary's settings.** The leader stores one after each reload or restart of the primary. A recovery
takes the last one before its target (recover/server_settings/recorded_settings.py). So a snapshot needs the document
that was in force at its start, and all later ones.

That document is on the snapshot's own timeline, and precedes it by LSN and by time. It therefore precedes every target
of the snapshot, on every history that continues it. While a snapshot has no such document, all documents of its part of
the log stay. A document that a listing omits only makes this rule keep more.

Snapshots that are only marked count too: they can be recovered until they are deleted, and a later run may spare them.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Final

from threefold.kernel.lsn import Lsn
from threefold.kernel.majority import QUORUM
from threefold.storage.quorum import object_keys
from threefold.storage.quorum.log_parts import line_of, part_of
from threefold.storage.quorum.object_keys import DOCUMENTS
from threefold.storage.vault.manifest import Summary
from threefold.storage.vault.server_record import DOCUMENT_KIND, DocumentName

_PREFIX: Final = f"{DOCUMENTS}/{DOCUMENT_KIND}/"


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


def unneeded_settings(
    listed: Mapping[str, Collection[str]], snapshots: Collection[Summary], newest_part: int
) -> set[str]:
    """Return the keys of the settings documents that no recovery from the stored ``snapshots`` reads.

    ``listed`` gives for each key the stores that list it.
    """
    parsed = {key: DocumentName.parse(key.removeprefix(_PREFIX)) for key in listed if key.startswith(_PREFIX)}
    names = {key: name for key, name in parsed.items() if name is not None}
    on_two_stores = [name for key, name in names.items() if len(listed[key]) >= QUORUM]
    if not on_two_stores:
        return set()
    newest = max(on_two_stores)  # a fail-over reads it, also if no snapshot has its part
    in_force: dict[int, list[DocumentName | None]] = {}  # by part, for each snapshot
    for snapshot in snapshots:
        in_force.setdefault(snapshot.part, []).append(_in_force_at_start(on_two_stores, snapshot))

    def is_unneeded(name: DocumentName) -> bool:
        """Decide whether a later document had replaced this one before each snapshot of its part of the log.

        In an earlier part without snapshots, only the newest document of all is needed.
        """
        part = part_of(name.line)
        if part not in in_force:
            return part < newest_part and name < newest
        return all(first is not None and name < first for first in in_force[part])

    return {key for key, name in names.items() if is_unneeded(name)}


def _in_force_at_start(names: Collection[DocumentName], snapshot: Summary) -> DocumentName | None:
    """Return the last settings document on the snapshot's timeline before its start, or None."""
    line, time = line_of(snapshot.part, snapshot.timeline), min(snapshot.started, snapshot.stopped)
    earlier = (each for each in names if each.line == line and each.lsn <= snapshot.start and each.loaded <= time)
    return max(earlier, default=None)
