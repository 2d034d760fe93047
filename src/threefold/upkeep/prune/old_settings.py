"""Decides which documents with the primary's settings no recovery needs. Pure.

The leader stores one after each reload or restart of the primary. A recovery takes the last one before its target
(recover/server_settings/recorded_settings.py). So a snapshot needs the document that was in force at its start, and all
later ones.

That document is on the snapshot's own timeline, and precedes it by LSN and by time. It therefore precedes every target
of the snapshot, on every history that continues it. While a snapshot has no such document, all documents of its part of
the log stay. A document that a listing omits only makes this rule keep more.

Snapshots that are only marked count too: they can be recovered until they are deleted, and a later run may spare them.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import Final

from threefold.kernel.majority import QUORUM
from threefold.storage.quorum.object_keys import DOCUMENTS
from threefold.storage.quorum.parts import line_of, part_of
from threefold.storage.vault.manifest import Summary
from threefold.storage.vault.server_record import DOCUMENT_KIND, DocumentName

_PREFIX: Final = f"{DOCUMENTS}/{DOCUMENT_KIND}/"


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
