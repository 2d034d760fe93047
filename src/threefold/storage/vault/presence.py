"""Finds out which stores have an object, by reading it by key. A store that does not answer is unknown.

This follows invariants 2 and 7. The search for needed objects that the stores no longer have takes few requests while
they have all.

The packs on which a new snapshot would build are checked with two small reads of each copy. Ransomware encrypts a whole
file, its beginning or its end. So the reads are at both ends of the chunks that would be reused, where an intact pack
has a known mark. The daily spot check (upkeep/scrub/spot_check.py) also looks between them.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Final, TypeVar

from threefold.kernel.errors import Damaged, TooFewStores
from threefold.kernel.majority import QUORUM
from threefold.kernel.process.tasks import cancel_and_wait
from threefold.storage.stores.store import ObjectStore, Unknown, Unreadable, list_keys
from threefold.storage.vault.pack import SEALED_MARK, TAG_BYTES, ChunkLocation, PackOpener, ends_as_chunk, pack_key

T = TypeVar("T")

_MAX_CONCURRENT: Final = 16
_MAX_CONSECUTIVE_FAILURES: Final = 3


@dataclass(frozen=True, slots=True)
class Presence:
    """The stores that have an object, those that do not, and those that did not answer."""

    on: frozenset[str]
    absent: frozenset[str]
    unknown: frozenset[str]


async def presence_of(
    stores: Mapping[str, ObjectStore],
    things: Iterable[T],
    has: Callable[[ObjectStore, T], Awaitable[bool | Unknown]],
    *,
    enough: int | None = None,
) -> dict[T, Presence]:
    """Find out which stores have each of ``things``, such as object keys. ``has`` asks one store about one thing.

    With ``enough``, the function returns as soon as each thing is found on that many stores, without waiting for slower
    stores. After `_MAX_CONSECUTIVE_FAILURES` failed requests in a row, a store gets no further requests.
    """
    answers: dict[T, dict[str, bool]] = {thing: {} for thing in things}

    async def ask_all(store: ObjectStore) -> None:
        """Ask one store about all things, with up to `_MAX_CONCURRENT` requests at a time."""
        waiting, failures = iter(answers), 0

        async def ask() -> None:
            """Ask the store about one waiting thing after the other, and record its definite answers."""
            nonlocal failures
            for thing in waiting:
                if failures >= _MAX_CONSECUTIVE_FAILURES:
                    continue
                answer = await has(store, thing)
                failures = failures + 1 if isinstance(answer, Unknown) else 0
                if not isinstance(answer, Unknown):
                    answers[thing][store.name] = answer

        await asyncio.gather(*(ask() for _ in range(min(len(answers), _MAX_CONCURRENT))))

    pending = {asyncio.create_task(ask_all(store)) for store in stores.values()}
    try:
        while pending:
            done, pending = await asyncio.wait(pending, return_when=asyncio.FIRST_COMPLETED)
            for task in done:
                task.result()
            if enough is not None and all(sum(found.values()) >= enough for found in answers.values()):
                break
    finally:
        await cancel_and_wait(*pending)
    return {
        thing: Presence(
            on=frozenset(name for name, there in found.items() if there),
            absent=frozenset(name for name, there in found.items() if not there),
            unknown=frozenset(stores.keys() - found.keys()),
        )
        for thing, found in answers.items()
    }


async def has_one(store: ObjectStore, keys: Sequence[str]) -> bool | Unknown:
    """Find out whether the store has an object with any of these keys. The most likely key should be first."""
    found: bool | Unknown = False
    for key in keys:
        answer = await store.read(key, length=1)
        if isinstance(answer, bytes):
            return True
        if isinstance(answer, Unknown):
            found = answer
    return found


async def absent_objects(
    stores: Mapping[str, ObjectStore], prefix: str, needed: Iterable[tuple[str, ...]]
) -> dict[str, frozenset[str]]:
    """Return the first key of each needed object that two stores lack and none shows. Raises Unavailable.

    Each item of ``needed`` has the possible keys of one object below ``prefix``. The listings only say which objects
    to ask for by key (invariant 2). Each key comes with the stores that did not answer, and may still have the object.
    """
    unlisted = set(needed)
    pending = {asyncio.create_task(list_keys(store, prefix)) for store in stores.values() if unlisted}
    try:
        while pending and unlisted:
            done, pending = await asyncio.wait(pending, return_when=asyncio.FIRST_COMPLETED)
            listed = set[str]().union(*(task.result() or () for task in done))
            unlisted = set(filter(listed.isdisjoint, unlisted))
    finally:
        await cancel_and_wait(*pending)
    answers = await presence_of(stores, unlisted, has_one, enough=1)
    absent = {keys[0]: where for keys, where in answers.items() if not where.on}
    for key, where in absent.items():
        if len(where.absent) < QUORUM:
            raise TooFewStores(f"too few stores answer whether {key} exists")
    return {key: where.unknown for key, where in absent.items()}


async def silent_stores(stores: Mapping[str, ObjectStore], keys: Iterable[str]) -> set[str]:
    """Return the stores that do not answer for one of these objects."""
    answers = [(name, await store.read(key, length=1)) for key in keys for name, store in stores.items()]
    return {name for name, answer in answers if isinstance(answer, Unknown) and not isinstance(answer, Unreadable)}


async def reusable_packs(
    stores: Mapping[str, ObjectStore], opener: PackOpener, chunks: Mapping[bytes, ChunkLocation]
) -> set[str]:
    """Return the packs of these chunks of which two stores show a copy without a sign of damage."""
    in_order = sorted(chunks, key=lambda name: chunks[name].offset)
    first = {chunks[name].pack: name for name in reversed(in_order)}
    last = {chunks[name].pack: name for name in in_order}

    async def looks_intact(store: ObjectStore, pack: str) -> bool | Unknown:
        """Check the end of the last chunk with the mark that follows it, and then the mark of the first chunk."""
        place = chunks[last[pack]]
        tag_start = place.offset + place.stored - TAG_BYTES
        end = await store.read(pack_key(pack), start=tag_start, length=TAG_BYTES + len(SEALED_MARK))
        if not isinstance(end, bytes):
            return end if isinstance(end, Unknown) else False
        if not ends_as_chunk(end[:TAG_BYTES]):
            return False
        if end[TAG_BYTES:] != SEALED_MARK:
            answer = await _is_authentic(store, opener, last[pack], place)
            if answer is not True:
                return answer

        place = chunks[first[pack]]
        mark = await store.read(pack_key(pack), start=place.offset, length=len(SEALED_MARK))
        if isinstance(mark, Unknown):
            return mark
        return mark == SEALED_MARK or await _is_authentic(store, opener, first[pack], place)

    presence = await presence_of(stores, sorted(last), looks_intact, enough=QUORUM)
    return {pack for pack, found in presence.items() if len(found.on) >= QUORUM}


async def _is_authentic(store: ObjectStore, opener: PackOpener, name: bytes, place: ChunkLocation) -> bool | Unknown:
    """Read a whole chunk and authenticate it. This decides where a mark is missing."""
    sealed = await store.read(pack_key(place.pack), start=place.offset, length=place.stored)
    if not isinstance(sealed, bytes):
        return sealed if isinstance(sealed, Unknown) else False
    try:
        opener.decrypt(name, place, sealed)
    except Damaged:
        return False
    return True
