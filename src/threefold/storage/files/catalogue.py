"""All kept versions of a set: its newest manifest, and the journal after it.

Prune deletes what a newer manifest has replaced, so a reader of an older one could find a journal that ends early.
After it has read the journal, the reader therefore checks by key that no newer manifest exists, or else starts again.

A busy agent can write a manifest during every attempt. But one that was claimed after the load began has all entries
that were confirmed before, except at most `WINDOW` last ones. A reader that has come beyond those need not start again.

If all stores have lost a piece of the newest manifest, the agent *sets it aside*: it writes one without those versions,
which names the old one in `JournalSummary.lost`. Should the pieces return, as after `store unhide`, readers use them
again.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import AsyncIterator, Iterable, Iterator, Mapping, Sequence
from contextlib import asynccontextmanager, suppress
from datetime import datetime
from typing import Final

from threefold.kernel.errors import Damaged, NotFound, Unavailable, UnknownMasterKey
from threefold.kernel.majority import QUORUM
from threefold.kernel.output import words
from threefold.kernel.parsing.time_text import iso
from threefold.storage.files import set_keys, set_objects
from threefold.storage.files.choice import NO_LIMIT, Chooser, Chosen, Lineage, Moment, as_tree
from threefold.storage.files.file_version import Version, decode, microseconds, split, time_of
from threefold.storage.files.journal_reader import WINDOW, JournalSlot, RewoundError, copies_of, read_journal
from threefold.storage.files.set_objects import (
    ChunkPlace,
    ChunkRow,
    Container,
    JournalEntry,
    JournalSummary,
    NoticeKind,
    SetManifest,
    SetNotice,
    Unstored,
)
from threefold.storage.files.set_stores import SetStores
from threefold.storage.files.unsaved_uploads import excuses, unsaved_notices
from threefold.storage.files.version_table import BlockTable, VersionTable
from threefold.storage.quorum.log_parts import part_of, timeline_of
from threefold.storage.stores.store import Unknown, Unreadable

_PIECES_AT_ONCE: Final = 4
_CHANGED_MAX: Final = 100_000
_NAMES_AT_ONCE: Final = 100
_PLACES: Final = f"SELECT * FROM chunks WHERE name IN (?{',?' * (_NAMES_AT_ONCE - 1)})"  # noqa: S608


class LostListError(Damaged, kind="Damaged"):
    """No store has an intact copy of a piece of the set's newest manifest."""


class Catalogue:
    """All kept versions of one set of files, loaded from the stores into a temporary database.

    - With ``chunks``, the location of the content is loaded, too.
    - With ``settled``, the last entries of the journal are omitted unless two stores have them.
    - With ``in_blocks``, the table is a `BlockTable`, which loads faster. No thread may then read the table during a
      `refresh`.
    - With ``salvage``, a manifest whose pieces are lost is set aside.
    """

    def __init__(
        self,
        stores: SetStores,
        *,
        chunks: bool = True,
        settled: bool = False,
        in_blocks: bool = False,
        salvage: bool = False,
    ) -> None:
        """Create an empty catalogue for the set in ``stores``. Nothing is read from the stores yet."""
        self.stores = stores
        self._in_blocks = in_blocks
        self._salvage = salvage
        self._chunks = chunks
        self._settled = settled
        self._corrected: tuple[Moment, Mapping[bytes, Chosen | None]] | None = None
        self._clear()

    def _clear(self) -> None:
        """Start with a new, empty table and summary, as before anything was loaded."""
        self.table = BlockTable() if self._in_blocks else VersionTable()
        self.summary = JournalSummary()
        self.containers: list[Container] = []
        self.manifest_number = 0
        self.entries = 0  # the number of journal entries since the manifest
        self.tail: deque[JournalSlot] = deque(maxlen=WINDOW)  # the last entries, not yet known to be on two stores
        self._pieces: set[int] = set()  # the containers of the manifest's pieces
        self._changed: set[bytes] | None = None
        self._unseen: dict[int, SetNotice] | None = None  # the periods without an agent, by run; None until needed

    def close(self) -> None:
        """Close the temporary database that holds the loaded versions."""
        self.table.close()

    # --- queries ---

    @property
    def source(self) -> str:
        """Return the path on the application's host from which the set was last stored."""
        return self.summary.source

    @property
    def lost(self) -> list[str]:
        """Return the keys of lost entries and manifests, unless the agent has stored all files again since."""
        return [key for key, healed_us in self.summary.lost.items() if not healed_us]

    @property
    def newest_line(self) -> int:
        """Return the line on which an agent has last begun a branch, or 0 if none has."""
        newest = max(self.summary.branches.values(), key=lambda branch: branch.first_run, default=None)
        return newest.line if newest else 0

    def require_stored(self) -> None:
        """Raise NotFound if no agent has ever stored the set."""
        if not self.summary.branches:
            raise NotFound(f"the stores have no files of {self.stores.name}", hint="`threefold files run` stores them")

    def select(
        self, moment: Moment, under: bytes = b"", *, deleted: bool = False, start: bytes = b""
    ) -> Iterator[Chosen]:
        """Yield the version that each path had at a moment, for the path ``under`` and all below it, in tree order.

        The parent folder of a path may be missing. ``start`` is the lowest sort key to include. With ``deleted``, a
        path that was deleted before the moment yields its last content.
        """
        chooser = Chooser(self.summary.branches, moment)
        records = self.table.walk(under, start)
        corrections = self._corrected[1] if self._corrected and self._corrected[0] == moment else {}
        paths = (list(map(decode, each)) for _, each in records)
        chosen = (corrections.get(each[0].path, chooser.choose(each, deleted=deleted)) for each in paths)
        return as_tree(filter(None, chosen))

    def correct(self, moment: Moment, corrections: Mapping[bytes, Chosen | None]) -> None:
        """Let `select` give these paths another version at this moment, or none, because theirs is damaged."""
        self._corrected = moment, corrections

    def leave_out(self, moment: Moment, paths: Iterable[bytes]) -> None:
        """Let `select` give none of these paths at this moment, in addition to its earlier corrections."""
        earlier = self._corrected[1] if self._corrected and self._corrected[0] == moment else {}
        self.correct(moment, {**earlier, **dict.fromkeys(paths)})

    def versions(self, path: bytes) -> list[Version]:
        """Return all versions of a path, oldest first, including those of abandoned histories."""
        return list(map(decode, dict.fromkeys(self.table.records(path))))

    def moment_at(self, at: datetime | None) -> Moment:
        """Return the moment that selects the files as they were at the time ``at``, or now if that is None.

        The moment is in the history that was current at that time. It names no commit, so no files are added that were
        deleted shortly before it or appeared shortly after it.
        """
        branches = sorted(self.summary.branches.values(), key=lambda each: each.first_run)
        begun = [each for each in branches if at is None or each.began_us <= microseconds(at)]
        line = (begun or branches[:1])[-1].line
        return Moment(part_of(line), timeline_of(line), at=at)

    def incomplete(self, moment: Moment) -> str:
        """Return a sentence that says why files may be missing at this moment, or "" if there is no such reason."""
        lines = Lineage(self.summary.branches, moment).lines
        name = self.stores.name
        for key, healed_us in self.summary.lost.items():
            if not healed_us or _is_before(moment, healed_us):
                return f"the stores have lost {key}, which held changes of {name}"
        line, lsn, expired_us = self.summary.expired
        if (moment.line, moment.end) < (line, lsn) or (not moment.committed and _is_before(moment, expired_us)):
            return f"the versions of {name} from before {iso(time_of(expired_us))} have expired"
        for since_us, until_us in self.summary.thinned:
            if _is_before(moment, until_us) and not _is_before(moment, since_us):
                since, until = (iso(time_of(each).replace(microsecond=0)) for each in (since_us, until_us + 1_000_000))
                return f"the versions of {name} between {since} and {until} have expired"
        if not lines:
            return f"the files of {name} were not yet protected at this point"
        began = self.summary.branches[lines[-1]].began_us
        if _is_before(moment, began):
            return f"the files of {name} are protected only since {iso(time_of(began))}"
        state = next(self.summary.completeness[line] for line in lines if line in self.summary.completeness)
        if state.pending == set_objects.NEVER_SCANNED:
            return f"the first copy of {name} was not finished"
        if state.pending and (state.up_to < moment.end):
            return f"{words.plural(state.pending, 'changed file')} of {name} had not been stored yet"
        return ""

    def unstored(self, moment: Moment) -> list[Unstored]:
        """Return the paths that a restore of this moment can lack, because the agent had not stored them.

        They come from the list in the agent's last entry, which has only the first such paths. A pending change is
        included if it may precede the moment, and any other path only at the end of the log.
        """
        lines = (line for line in Lineage(self.summary.branches, moment).lines if line in self.summary.completeness)
        newest_line = next(lines, 0)
        state = self.summary.completeness.get(newest_line)
        if state is None:
            return []
        paths = self.summary.unstored.get(state.line, ())
        pending_may_precede = state.up_to < moment.end
        is_end_of_log = moment.at is None
        return [each for each in paths if (pending_may_precede if each.pending else is_end_of_log)]

    def unsaved(self, moment: Moment, listed: Iterable[str] = ()) -> set[str]:
        """Return the paths whose upload had never returned at a recovery, and that got no file up to this moment.

        ``listed`` has those of a recovery on this machine. They count until an agent has entered them in the journal.
        """
        notices = unsaved_notices(self.summary.notices.values())
        at_us = NO_LIMIT if moment.at is None else microseconds(moment.at)
        excused = {path for path, notice in notices.items() if excuses(notice, self.versions, at_us)}
        return excused.union(path for path in listed if path not in notices)

    def unseen_period(self, version: Version) -> SetNotice | None:
        """Return the period without an agent after which a scan found this version, or None if there is none.

        The file may have changed at any time in that period.
        """
        if version.watched:
            return None
        if self._unseen is None:
            self._unseen = {each.run: each for each in self.summary.notices.values() if each.kind == NoticeKind.UNSEEN}
        period = self._unseen.get(version.run)
        if period and version.changed_us <= period.until_us:
            return period
        return None

    def place(self, name: bytes) -> ChunkPlace:
        """Return where the chunk with this name is stored. Raises NotFound if the stores have lost it."""
        rows = self.table.query("SELECT container, offset, stored, size FROM chunks WHERE name = ?", name)
        if not rows:
            raise NotFound(f"the stores have lost a chunk of {self.stores.name}")
        return set_objects.place_of(self.containers, *rows[0])

    def places(self, names: Sequence[bytes]) -> dict[bytes, ChunkPlace]:
        """Return where each of these chunks is stored, by name. Chunks that the stores have lost are left out."""
        found: dict[bytes, ChunkPlace] = {}
        for first in range(0, len(names), _NAMES_AT_ONCE):
            wanted = names[first : first + _NAMES_AT_ONCE]
            rows = self.table.query(_PLACES, *wanted, *[None] * (_NAMES_AT_ONCE - len(wanted)))
            found |= {row[0]: set_objects.place_of(self.containers, *row[1:]) for row in rows}
        return found

    def objects(self) -> dict[str, int]:
        """Return the size, by key, of each object that holds content of the set or a piece of its manifest."""
        used = {index for (index,) in self.table.query("SELECT DISTINCT container FROM chunks")} | self._pieces
        return {each.key: each.base + each.size for each in map(self.containers.__getitem__, used)}

    # --- loading from the stores ---

    async def load(self, *, for_writer: bool = False) -> None:
        """Load the catalogue from the beginning: the newest manifest, and the journal after it.

        It starts again if a newer manifest has appeared meanwhile. A load ``for_writer`` always does, because a writer
        must not seal a slot that prune has emptied. Raises Unavailable or Damaged.
        """
        newest = await newer_manifest(self.stores, 0)
        claimed: int | None = None  # any higher number was claimed after the load began
        while True:
            self.close()
            self._clear()
            failure: Damaged | NotFound | None = None
            try:
                returned = await self._read_manifest(*newest) if newest else []
                await self._read_journal(thorough=True)
                for key in returned:
                    del self.summary.lost[key]
            except (Damaged, NotFound) as error:
                failure = error
            if (newest := await newer_manifest(self.stores, self.manifest_number)) is None:
                break
            if claimed is None:
                claimed = await self.stores.newest(set_keys.CLAIMS)
            has_all_confirmed = self.manifest_number > claimed and self.entries > WINDOW
            may_be_pruned = failure is not None or bool(self.lost)
            if has_all_confirmed and not may_be_pruned and not for_writer:
                break
        if isinstance(failure, UnknownMasterKey | LostListError):
            raise failure
        if failure:
            raise Damaged(
                f"the list of the files of {self.stores.name} is unreadable: {failure.message}",
                hint="if `threefold store scrub` cannot repair it, give the set a new name in [[files]]",
            ) from failure

    async def refresh(self, *, for_writer: bool = False) -> set[bytes] | None:
        """Read what was stored since the last read, and return the paths that have new versions.

        Returns None if any path may have changed. ``for_writer`` and the errors are those of `load`.
        """
        self._changed = set()
        try:
            await self._read_journal(thorough=False)
            if await newer_manifest(self.stores, self.manifest_number) is None:
                return self._changed
        except (RewoundError, Damaged):
            pass
        await self.load(for_writer=for_writer)
        return None

    async def _read_manifest(self, number: int, manifest: SetManifest) -> list[str]:
        """Fill the empty catalogue from a manifest, and from those that were set aside and are whole again.

        Returns the keys of the latter.
        """
        self.manifest_number = number
        self.summary = manifest.summary
        returned = await self._returned_manifests()
        for each in returned.values():
            await self._add_pieces(each)
        if self._salvage and not await self._is_whole(manifest):
            self.summary.lost[set_keys.numbered(set_keys.MANIFESTS, self.stores.name, number)] = 0
        else:
            await self._add_pieces(manifest)
        return list(returned)

    async def _returned_manifests(self) -> dict[str, SetManifest]:
        """Return the manifests that were set aside and can be read now, by key, oldest first."""
        found = {}
        for number in set_aside(self.summary):
            key = set_keys.numbered(set_keys.MANIFESTS, self.stores.name, number)
            with suppress(Damaged, Unavailable):
                # The listing avoids a long wait for a lost pack while a store is away.
                listed = await self.stores.listed(set_keys.prefix(set_keys.PACKS, self.stores.name))
                for old in (await self.stores.copies(key, set_objects.decode_manifest))[:1]:
                    packs = {old.containers[row[1]].key for row in (*old.version_pieces, *old.chunk_pieces)}
                    if packs <= listed and await self._is_whole(old):
                        found[key] = old
        return found

    async def _is_whole(self, manifest: SetManifest) -> bool:
        """Read all pieces of a manifest, and return whether each has an intact copy. Raises Unavailable."""
        try:
            async for _ in self._read_pieces(manifest, (*manifest.version_pieces, *manifest.chunk_pieces)):
                pass
        except LostListError:
            return False
        return True

    async def _add_pieces(self, manifest: SetManifest) -> None:
        """Add the versions of a manifest and, if wanted, its chunk table."""
        first = len(self.containers)
        self.containers += manifest.containers
        self._pieces |= {first + row[1] for row in (*manifest.version_pieces, *manifest.chunk_pieces)}
        async for piece in self._read_pieces(manifest, manifest.version_pieces):
            await asyncio.to_thread(self.table.add, piece)
        chunk_pieces = manifest.chunk_pieces if self._chunks else ()
        async for piece in self._read_pieces(manifest, chunk_pieces):
            rows = set_objects.unpack_rows(piece)
            # A row names its container by its place in the manifest, and ours come after the earlier ones.
            shifted = _shifted(rows, first) if first else rows
            await asyncio.to_thread(self.table.add_chunks, shifted)

    async def _read_pieces(self, manifest: SetManifest, rows: Sequence[ChunkRow]) -> AsyncIterator[bytes]:
        """Download these pieces of a manifest, a few at a time, and yield them in order. Raises LostListError."""
        for first in range(0, len(rows), _PIECES_AT_ONCE):
            some = rows[first : first + _PIECES_AT_ONCE]
            wanted = [(row[0], set_objects.place_of(manifest.containers, *row[1:])) for row in some]
            try:
                pieces = await asyncio.gather(*(self.stores.chunks([one]) for one in wanted))
            except UnknownMasterKey:
                raise
            except (Damaged, NotFound) as error:
                raise LostListError(
                    f"the list of the files of {self.stores.name} is unreadable: {error.message}",
                    hint="run `threefold store scrub`; the files agent then stores the present files again",
                ) from error
            for (piece,) in pieces:
                yield piece

    async def _read_journal(self, *, thorough: bool) -> None:
        """Apply the slots of the journal that come after those already in the catalogue.

        A catalogue of settled entries stops before the first entry that is not known to be on two stores. ``thorough``
        is as in `read_journal`.
        """
        unsure: deque[JournalSlot] = deque()
        async for each in read_journal(self.stores, self.summary.run, self.summary.count, thorough=thorough):
            if each.entry is None and self._settled:
                await self._require_all_answers(each)
            unsure.append(each)
            while unsure and (not self._settled or _settles(each, unsure[0])):
                self.add(unsure.popleft())
        for each in unsure:
            if each.entry and len(await copies_of(self.stores, each.run, each.slot, QUORUM)) < QUORUM:
                return
            self.add(each)

    async def _require_all_answers(self, lost: JournalSlot) -> None:
        """Raise Unavailable if a store that does not answer may still have the entry that seems ``lost``.

        A manifest written from this catalogue would drop the entry permanently.
        """
        key = set_keys.slot_key(self.stores.name, lost.run, lost.slot)
        for store in self.stores.stores.values():
            answer = await store.read(key, length=1)
            if isinstance(answer, Unknown) and not isinstance(answer, Unreadable):
                raise Unavailable(f"only {store.name} can have {key}, and it does not answer")

    def add(self, slot: JournalSlot) -> None:
        """Apply the next slot of the journal to the catalogue. A slot without an entry is recorded as lost."""
        entry = slot.entry or JournalEntry(packs=self.summary.packs, settled=slot.slot)
        if slot.entry is None:
            self.summary.lost.setdefault(set_keys.slot_key(self.stores.name, slot.run, slot.slot), 0)
        self.summary.add(slot.run, slot.slot, entry)
        self.entries = self.entries + 1
        self._unseen = None
        while self.tail and _settles(slot, self.tail[0]):
            self.tail.popleft()
        self.tail.append(slot)
        self.table.add(entry.versions)
        if self._chunks:
            self.table.add_chunks(_shifted(set_objects.unpack_rows(entry.chunks), len(self.containers)))
            self.containers += entry.containers
        if entry.branches:
            self._changed = None
        if self._changed is not None:
            self._changed.update(bytes(key).replace(b"\0", b"/") for key, _ in split(entry.versions))
            self._changed = self._changed if len(self._changed) <= _CHANGED_MAX else None

    def add_single(self, entry: JournalEntry) -> None:
        """Add the versions of a single copy (single_files.py) that are newer than those of their paths.

        Nothing is added once an agent has run for a later server. That one has stored the files that it has got.
        """
        line = self.newest_line
        if any(state.line != line for state in entry.completeness):
            return
        newer = [record for _, record in split(entry.versions) if self._is_newest(decode(bytes(record)))]
        self.table.add(b"".join(newer))
        if self._chunks:
            self.table.add_chunks(_shifted(set_objects.unpack_rows(entry.chunks), len(self.containers)))
            self.containers += entry.containers
        for state in entry.completeness:
            if state.up_to >= self.summary.completeness[line].up_to:
                self.summary.completeness[line] = state
                self.summary.unstored[line] = entry.unstored

    def _is_newest(self, version: Version) -> bool:
        """Decide whether a version was read later than the last one that the catalogue has of its path."""
        records = self.table.records(version.path)
        if not records:
            return True
        last = decode(records[-1])
        if version.inode == last.inode and version.ctime_ns > last.ctime_ns:
            return True  # the agent can record an older read, or mark it as partial, when the other stores return
        return (version.line, version.before, version.changed_us) > (last.line, last.before, last.changed_us)


async def newer_manifest(stores: SetStores, than: int) -> tuple[int, SetManifest] | None:
    """Return the number and the content of the set's newest manifest, or None unless its number is above ``than``.

    Raises Unavailable or Damaged.
    """
    claim = await stores.newest(set_keys.CLAIMS, than)
    while claim > than:
        for number in range(claim, than, -1):
            key = set_keys.numbered(set_keys.MANIFESTS, stores.name, number)
            if found := await stores.copies(key, set_objects.decode_manifest):
                return number, found[0]
        # A manifest that was claimed since may have replaced the absent ones.
        before = claim
        claim = await stores.newest(set_keys.CLAIMS, claim)
        if claim == before:
            break
    return None


def set_aside(summary: JournalSummary) -> list[int]:
    """Return the numbers of the manifests that were set aside because their pieces were lost, in order."""
    return sorted(key.number for key in map(set_keys.parse, summary.lost) if key and key.kind == set_keys.MANIFESTS)


def _is_before(moment: Moment, time_us: int) -> bool:
    """Decide whether a moment's target time is before ``time_us``. The end of the log is before no time."""
    return moment.at is not None and microseconds(moment.at) < time_us


def _settles(later: JournalSlot, earlier: JournalSlot) -> bool:
    """Decide whether the ``later`` slot proves that the ``earlier`` one was on two stores."""
    return later.run > earlier.run or (later.entry is not None and later.entry.settled > earlier.slot)


def _shifted(rows: Iterable[ChunkRow], by: int) -> list[ChunkRow]:
    """Add ``by`` to the container index of each row, so that an entry's chunks refer to the catalogue's list."""
    return [(name, container + by, offset, stored, size) for name, container, offset, stored, size in rows]


@asynccontextmanager
async def open_catalogue(
    stores: SetStores, *, settled: bool = False, salvage: bool = False
) -> AsyncIterator[Catalogue]:
    """Load the catalogue of a set for the duration of a ``with`` block, and close it afterwards.

    Raises NotFound if the set was never stored, and Unavailable or Damaged if it cannot be read.
    """
    catalogue = Catalogue(stores, settled=settled, salvage=salvage)
    try:
        await catalogue.load()
        catalogue.require_stored()
        yield catalogue
    finally:
        catalogue.close()
