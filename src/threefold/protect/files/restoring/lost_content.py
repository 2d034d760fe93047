"""Finds out which files and moments of a set are affected by objects that all stores have lost."""

from __future__ import annotations

import asyncio
from collections.abc import Collection, Iterator
from dataclasses import dataclass
from itertools import pairwise

from threefold.kernel.errors import Damaged, NotFound, Unavailable, UnknownMasterKey
from threefold.kernel.output.words import plural
from threefold.kernel.parsing.time_text import iso
from threefold.protect.files.restoring.restore_result import PathTally
from threefold.protect.reports.lost_data import INTACT, Damage, LostPart
from threefold.storage.files import set_keys
from threefold.storage.files.catalogue import Catalogue, open_catalogue
from threefold.storage.files.compaction import needed
from threefold.storage.files.file_version import Version, decode, time_of
from threefold.storage.files.set_objects import ChunkPlace
from threefold.storage.files.set_stores import SetStores
from threefold.storage.quorum.object_keys import FORMAT
from threefold.storage.stores.store import ObjectStore, Unknown, Unreadable, hangs
from threefold.storage.vault.presence import absent_objects, silent_stores


@dataclass(frozen=True, slots=True)
class LostContent:
    """The lost chunks of a loaded catalogue. Its methods block.

    ``absent`` has the keys of the objects that no store has. ``damaged`` has, for objects that exist, the chunks that
    no store has intact. ``silent`` names the stores that did not answer, and may still have an absent object.
    """

    catalogue: Catalogue
    absent: set[str]
    damaged: dict[str, set[bytes]]
    silent: frozenset[str] = frozenset()

    def chunks_of(self, version: Version) -> set[bytes]:
        """Return the names of the chunks of a version that cannot be read."""
        places = self.catalogue.places(version.chunks).items()
        intact = {name for name, at in places if at.key not in self.absent and name not in self.damaged.get(at.key, ())}
        return set(version.chunks) - intact

    def current_versions(self) -> Iterator[Version]:
        """Yield the newest version of each file, if it lacks content."""
        for version, _ in self.catalogue.select(self.catalogue.moment_at(None)):
            if self.chunks_of(version):
                yield version

    def damage(self) -> Damage:
        """Describe what the newest state of the set lacks, and which earlier moments are gone."""
        name = self.catalogue.stores.name
        files = PathTally()
        for version in self.current_versions():
            files.add(version.path or name.encode())
        current = ""
        if self.catalogue.lost:
            current = f"the stores have lost a part of the list of the files of {name}"
        elif files.count:
            current = f"the stores have lost {plural(files.count, 'file')} of {name} ({files.names()})"
        return Damage(current, tuple(self._gone()), keys=tuple(sorted(self.damaged)))

    def _gone(self) -> Iterator[LostPart]:
        """Yield the period whose list of files is lost, and the one that covers all lost earlier versions."""
        name = self.catalogue.stores.name
        if healed_us := max(self.catalogue.summary.lost.values(), default=0):
            yield LostPart("", iso(time_of(healed_us)), f"the list of the files of {name} is incomplete")
        files = PathTally()
        times: list[int] = []
        for _, records in self.catalogue.table.walk():
            lost = [pair for pair in pairwise(map(decode, records)) if self.chunks_of(pair[0])]
            if lost:
                files.add(lost[0][0].path or name.encode())
                times += [each.changed_us for pair in lost for each in pair]
        if times:
            reason = f"earlier versions of {plural(files.count, 'file')} of {name} are lost ({files.names()})"
            yield LostPart(iso(time_of(min(times))), iso(time_of(max(times))), reason)


async def assess_set(
    stores: SetStores, before: Damage, suspects: Collection[str] = (), *, was_stored: bool = False
) -> Damage:
    """Find out what a set has lost. Raises Unavailable if that is unknown.

    ``suspects`` has the keys of objects that may be damaged on every store. The list of files is loaded only if there
    is a sign of a loss. ``was_stored`` means that the agent has reported stored files.
    """
    try:
        if before == INTACT and not suspects and not await _shows_loss(stores, was_stored=was_stored):
            return INTACT
        async with open_catalogue(stores) as catalogue:
            lost = await find_lost(catalogue, {*before.keys, *suspects})
            silent = lost.silent | await silent_stores(stores.stores, catalogue.lost[:1])
            return (await asyncio.to_thread(lost.damage)).unless_on(silent, stores.name)
    except UnknownMasterKey:
        raise
    except (Damaged, NotFound) as error:
        cause = f"the stores have lost the list of the files of {stores.name}"
        remedy = await remedy_for_lost_beginning(stores) if isinstance(error, NotFound) else ""
        damage = Damage(cause, keys=tuple(sorted({*before.keys, *suspects})), remedy=remedy)
        return damage.unless_on(await silent_stores(stores.stores, [FORMAT]), stores.name)


async def remedy_for_lost_beginning(stores: SetStores) -> str:
    """Say how to store a set again that looks as if it was never stored. Raises Unavailable.

    If the claims of the runs are lost too, only a listing keeps a new run from reusing a number. A new name is safer.
    """
    has_runs = await stores.listed(set_keys.prefix(set_keys.RUNS, stores.name))
    first = "" if has_runs else "give the set a new name in [[files]], and "
    return f"if `threefold store unhide` cannot bring it back, {first}restart the files agent to store all files again"


async def find_lost(catalogue: Catalogue, suspects: Collection[str]) -> LostContent:
    """Ask the stores for the objects of a catalogue, and read those among the ``suspects``. Raises Unavailable."""
    keys = (await asyncio.to_thread(catalogue.objects)).keys()
    absent = await _absent(catalogue.stores, keys)
    damaged = {key: await _unreadable_chunks(catalogue, key) for key in (keys & suspects) - absent.keys()}
    silent = frozenset[str]().union(*absent.values())
    return LostContent(catalogue, set(absent), {key: names for key, names in damaged.items() if names}, silent)


async def _shows_loss(stores: SetStores, *, was_stored: bool) -> bool:
    """Decide, without loading the list of files, whether a needed object is absent or an entry is damaged.

    If the manifest or the beginning of the journal is lost, the set looks like one that was never stored. Only the
    objects that follow a first entry, or the agent's report, show the difference.
    """
    lost_entries: list[str] = []
    if keys := await needed(stores, lost_entries.append):
        return bool(lost_entries or await _absent(stores, keys))
    if was_stored:
        return True
    for kind in (set_keys.CLAIMS, set_keys.PACKS):
        if await stores.listed(set_keys.prefix(kind, stores.name)):
            return True
    slots = await stores.listed(set_keys.prefix(set_keys.JOURNAL, stores.name))
    return any(key and key.index for key in map(set_keys.parse, slots))


async def _absent(stores: SetStores, keys: Collection[str]) -> dict[str, frozenset[str]]:
    """Return the packs and the entries among ``keys`` that no store shows, as `absent_objects` does."""
    found: dict[str, frozenset[str]] = {}
    for kind in (set_keys.PACKS, set_keys.JOURNAL):
        prefix = set_keys.prefix(kind, stores.name)
        found |= await absent_objects(stores.stores, prefix, [(key,) for key in keys if key.startswith(prefix)])
    return found


async def _unreadable_chunks(catalogue: Catalogue, key: str) -> set[bytes]:
    """Return the names of the chunks in the object ``key`` that no store has intact."""
    lost: set[bytes] = set()
    statement = "SELECT name FROM chunks WHERE container = ? ORDER BY offset"
    for index in [index for index, each in enumerate(catalogue.containers) if each.key == key]:
        rows = await asyncio.to_thread(catalogue.table.query, statement, index)
        for (name,) in rows:
            if await _is_lost(catalogue.stores, name, catalogue.place(name)):
                lost.add(name)
    return lost


async def _is_lost(stores: SetStores, name: bytes, place: ChunkPlace) -> bool:
    """Decide whether each store lacks a chunk, returns it damaged, or reports damage. Raises Unavailable."""
    is_known = True
    for store in sorted(stores.stores.values(), key=hangs):
        answer = await _read_chunk(store, place)
        if isinstance(answer, bytes):
            try:
                await asyncio.to_thread(stores.open_chunk, name, place, answer)
            except UnknownMasterKey:
                raise
            except Damaged:
                continue
            return False
        if isinstance(answer, Unknown) and not isinstance(answer, Unreadable):
            is_known = False
    if not is_known:
        raise Unavailable(f"a store does not answer whether {place.key} is intact", hint="run `threefold store status`")
    return True


async def _read_chunk(store: ObjectStore, place: ChunkPlace) -> object:
    """Return a store's answer for a chunk. A server reports a bad block only if the range begins with it."""
    start = place.base + place.offset
    answer = await store.read(place.key, start=start, length=place.stored)
    if isinstance(answer, Unknown):
        for inside in (place.stored // 2, place.stored - 1):
            if isinstance(damage := await store.read(place.key, start=start + inside, length=1), Unreadable):
                return damage
    return answer
