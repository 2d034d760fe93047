"""Reads just enough of a large set to create its folder: the journal's summary, and the versions of the root.

A whole catalogue takes seconds for 100,000 files, and an application that starts before its files must not wait for
that. The outline decodes no other version, and stops reading the manifest when the set has proved to be large.
"""

from __future__ import annotations

import asyncio
from dataclasses import replace
from typing import Final

from threefold.storage.files import file_version as versions
from threefold.storage.files import set_objects
from threefold.storage.files.catalogue import Catalogue, newer_manifest
from threefold.storage.files.journal_reader import read_journal
from threefold.storage.files.set_stores import SetStores

MAX_SMALL_FILES: Final = 1000
MAX_SMALL_BYTES: Final = 64_000_000


class _Measure:
    """Follows the files of a set through its versions, until there are too many for a small set."""

    def __init__(self) -> None:
        self._sizes: dict[bytes, int] = {}

    @property
    def has_many_files(self) -> bool:
        """Return whether the number of files alone makes the set large, so that the rest need not be read."""
        return len(self._sizes) > MAX_SMALL_FILES

    @property
    def is_large(self) -> bool:
        """Return whether the set has more files or bytes than a small set may have."""
        return self.has_many_files or sum(self._sizes.values()) > MAX_SMALL_BYTES

    def roots_of(self, records: bytes) -> bytes:
        """Count the files in these encoded versions, and return only the versions of the set's root."""
        roots, sizes, file = [], self._sizes, int(versions.Kind.FILE)
        for key, record in versions.split(records):
            if not key:
                roots.append(record)
            elif record[versions.KIND_AT] != file:
                sizes.pop(bytes(key), None)
            elif len(sizes) <= 10 * MAX_SMALL_FILES:  # the margin is for files that later versions delete
                sizes[bytes(key)] = versions.stat_of(record)[4]
        return b"".join(roots)


async def outline_of_large_set(stores: SetStores) -> Catalogue | None:
    """Read a large set's outline: a catalogue whose only path is the root. The caller closes it.

    Returns None for a small set, or a single file. The size is that of the set's newest state. Raises Unavailable,
    Damaged or NotFound.
    """
    outline, measure = Catalogue(stores, chunks=False), _Measure()
    try:
        if newest := await newer_manifest(stores, 0):
            manifest = newest[1]
            outline.summary = manifest.summary
            for name, *place in manifest.version_pieces:  # in tree order, so the root comes first
                (piece,) = await stores.chunks([(name, set_objects.place_of(manifest.containers, *place))])
                outline.table.add(await asyncio.to_thread(measure.roots_of, piece))
                if measure.has_many_files:
                    break
        async for slot in read_journal(stores, outline.summary.run, outline.summary.count, thorough=True):
            entry = slot.entry and replace(slot.entry, versions=measure.roots_of(slot.entry.versions), chunks=b"")
            outline.add(slot._replace(entry=entry))
    except BaseException:
        outline.close()
        raise
    if measure.is_large:
        return outline
    outline.close()
    return None
