"""Finds the pages of a snapshot that are invalid, or have turned into zeros. PostgreSQL's checksums accept zeros too.

The packer notes each page without a valid header (page_headers.py). Most of them are no damage:

1. A page that the log changes or removes during the base backup may be torn or empty. The replay repairs it.
2. Any other invalid page is damaged.
3. Any other empty page is damaged if it has had content, and the log shows no cause for losing it. The *baseline*,
   which is the last undamaged snapshot, shows what the page had then, and the log shows what has happened since.

Only main forks are checked: PostgreSQL rebuilds the others. The log is read only if there are such pages.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator, Collection, Iterator, Mapping
from contextlib import aclosing
from dataclasses import dataclass
from typing import Final

from threefold.kernel.errors import Damaged, NotFound
from threefold.kernel.lsn import Lsn
from threefold.kernel.output.progress import Progress
from threefold.postgres.replication.base_backup import FailedFile, RelationDataFile
from threefold.postgres.replication.incremental_files import main_fork
from threefold.postgres.wal.page_fates import Page, PageFate, PageFates, locator
from threefold.protect.snapshot.page_headers import PageFault, page_faults
from threefold.storage.quorum.recovery_reader import read_extent, read_wal
from threefold.storage.vault.chunk_store import Vault
from threefold.storage.vault.manifest import File, Manifest, Summary
from threefold.storage.vault.patches import BLOCK_BYTES, CHUNK_BLOCKS

_MAX_NAMED_BLOCKS: Final = 5
_NO_LSN: Final = bytes(8)
# Busy tables always end with unused pages. For those alone, no more log than this is read.
_MAX_ROUTINE_LOG_BYTES: Final = 128 * 2**20

_Place = tuple[int, int]  # a chunk's number in a manifest, and a page's number in that chunk


@dataclass(frozen=True, slots=True)
class _Suspect:
    """A page without a valid header. ``block`` counts from the start of the file."""

    file: RelationDataFile
    block: int
    place: _Place
    fault: PageFault
    is_at_end: bool  # no valid page follows in the file


@dataclass(frozen=True, slots=True)
class PageCheck:
    """Judges the pages of the new snapshot ``manifest``, whose log is settled."""

    vault: Vault
    manifest: Manifest
    segment_blocks: int  # the length at which the server starts the next file of a relation
    progress: Progress

    async def damaged(self, faults: Mapping[int, Mapping[int, PageFault]]) -> list[FailedFile]:
        """Return the files with damaged pages. ``faults`` is the packer's. Raises Unavailable."""
        suspects = dict(self._suspects(faults))
        try:
            damaged = await self._judge(suspects) if suspects else []
        except (Damaged, NotFound) as error:  # stores that have lost something need this snapshot all the more
            self.progress.note(f"the empty and invalid pages were not checked: {error.message}")
            return []
        blocks: dict[RelationDataFile, list[int]] = {}
        for page in sorted(damaged):
            blocks.setdefault(suspects[page].file, []).append(suspects[page].block)
        return [FailedFile(file, len(own), tuple(own[:_MAX_NAMED_BLOCKS])) for file, own in blocks.items()]

    def _suspects(self, faults: Mapping[int, Mapping[int, PageFault]]) -> Iterator[tuple[Page, _Suspect]]:
        """Yield the pages of main forks that have a fault."""
        for file in self.manifest.files:
            fork = main_fork(file.path)
            if fork is None or faults.keys().isdisjoint([*file.chunks, *(patch.chunk for patch in file.patches)]):
                continue
            relation, segment = fork
            named = RelationDataFile(file.path, *relation)
            is_at_end = True
            for block, place in reversed(list(enumerate(_places(file)))):
                if fault := faults.get(place[0], {}).get(place[1]):
                    page = locator(*relation), segment * self.segment_blocks + block
                    yield page, _Suspect(named, block, place, fault, is_at_end)
                else:
                    is_at_end = False

    async def _judge(self, suspects: Mapping[Page, _Suspect]) -> list[Page]:
        """Return the suspects that are damaged."""
        summary = self.manifest.summary
        invalid = {page for page, suspect in suspects.items() if suspect.fault is PageFault.INVALID}
        baseline = await self._baseline()
        empty = self._newly_empty(baseline, suspects) if baseline else {}
        replayed = await self._fates(invalid | empty.keys(), summary.start, summary.stop)
        damaged = list(invalid - replayed.keys())
        empty = {page: place for page, place in empty.items() if page not in replayed}
        if baseline is None or not empty:
            return damaged

        had_content = await self._with_content(baseline, empty)
        has_new_gap = any(place is None and not suspects[page].is_at_end for page, place in empty.items())
        if not (had_content or has_new_gap or summary.start - baseline.summary.start <= _MAX_ROUTINE_LOG_BYTES):
            return damaged
        fates = dict.fromkeys(had_content, PageFate.WRITTEN)
        fates |= await self._fates(empty, baseline.summary.start, summary.start)
        return damaged + [page for page, fate in fates.items() if fate is PageFate.WRITTEN]

    async def _baseline(self) -> Manifest | None:
        """Read the newest undamaged snapshot from which the log leads to the new one, if there is one."""
        new = self.manifest.summary
        of_line = (old for old in (await self.vault.catalogue()).summaries if _line(old) == _line(new))
        usable = [old for old in of_line if old.stop <= new.start and not old.damaged_pages]
        return await self.vault.restorable(max(usable, key=lambda old: old.start).id) if usable else None

    def _newly_empty(self, baseline: Manifest, suspects: Mapping[Page, _Suspect]) -> dict[Page, _Place | None]:
        """Return the empty pages whose chunk has changed, each with its place in the baseline if it existed then."""
        files = {file.path: file for file in baseline.files}
        found: dict[Page, _Place | None] = {}
        places: list[_Place] = []
        path = None
        for page, suspect in suspects.items():
            if suspect.file.path != path:
                path = suspect.file.path
                places = _places(files[path]) if path in files else []
            old = places[suspect.block] if suspect.block < len(places) else None
            chunk, index = suspect.place
            is_same = old and (baseline.names[old[0]], old[1]) == (self.manifest.names[chunk], index)
            if suspect.fault is PageFault.EMPTY and not is_same:
                found[page] = old
        return found

    async def _with_content(self, baseline: Manifest, places: Mapping[Page, _Place | None]) -> list[Page]:
        """Fetch these places of the baseline, and return the pages that were valid and logged there.

        A page that was only initialized has no LSN, and is empty on a standby.
        """
        filled: set[_Place] = set()
        for number in {place[0] for place in places.values() if place}:
            (chunk,) = await self.vault.chunks([(baseline.names[number], baseline.places[number])])
            valid = set(range(len(chunk) // BLOCK_BYTES)) - page_faults(chunk).keys()
            filled |= {(number, index) for index in valid if not chunk.startswith(_NO_LSN, index * BLOCK_BYTES)}
        return [page for page, place in places.items() if place in filled]

    async def _fates(self, pages: Collection[Page], start: Lsn, end: Lsn) -> dict[Page, PageFate]:
        """Read the log from ``start`` to ``end``, and return the last event of each page that has one."""
        if not pages:
            return {}
        reader = PageFates(pages)
        first = Lsn(reader.seek(start, self.manifest.summary.segment_size))
        self.progress.step("snapshot-pages", "looking up empty pages in the log", total=end - first)
        async with aclosing(_stored_wal(self.vault, first, end)) as pieces:
            async for piece in pieces:
                reader.feed(piece)
                self.progress.advance(len(piece))
        return reader.fates


async def _stored_wal(vault: Vault, start: Lsn, end: Lsn) -> AsyncGenerator[bytes]:
    """Yield the bytes of the log's newest part from ``start`` to ``end``. Raises NotFound, Damaged or Unavailable."""
    extent = await read_extent(vault.stores, vault.keyring, vault.clock)
    if start < extent.start or end > extent.end:
        raise NotFound(f"the log contains only {extent.start} to {extent.end}")
    async with aclosing(read_wal(vault.stores, vault.keyring, vault.clock, extent, start=start, end=end)) as pieces:
        async for _, _, piece in pieces:
            yield piece


def _line(summary: Summary) -> tuple[int, int, int]:
    """Return what the snapshots of one history of the database have in common."""
    return summary.system_identifier, summary.part, summary.timeline


def _places(file: File) -> list[_Place]:
    """List where each page of a file is stored."""
    places = [(chunk, index) for chunk in file.chunks for index in range(CHUNK_BLOCKS)]
    for patch in file.patches:
        for index, block in enumerate(patch.blocks()):
            if block >= 0:
                places += [(-1, 0)] * (block + 1 - len(places))  # other patches fill these
                places[block] = patch.chunk, index
    return places[: file.size // BLOCK_BYTES]
