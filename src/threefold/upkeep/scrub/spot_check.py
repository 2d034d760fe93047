"""The spot check: reads small parts of the objects that a recovery needs, and returns those that look damaged.

It changes nothing and decides nothing: a scrub verifies each *suspect*. An object is a suspect in these cases:

- Its first bytes, or the trailer of a pack, are not what Threefold writes. That shows an overwritten or encrypted file.
- Its copies differ in size, in their last bytes, in a random range, or in the digests that the stores compute. Two
  leaders can each write a segment, and a slot of the files' journal can have seals. So only the copies of a segment
  with the same header are compared, and a seal is verified instead.
- A sample of it cannot be authenticated. Only this shows the same change in the middle of every copy. Remembered
  digests would not: an attacker with the site's keys can replace them too.

A store that does not answer, or lacks a copy, gives no evidence (invariant 7). The leader fills in missing copies, and
each snapshot looks for objects that all stores lack.
"""

from __future__ import annotations

import asyncio
import math
import zlib
from collections.abc import Awaitable, Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Final

from threefold.kernel.clock import Clock
from threefold.kernel.crypto.keys import Keyring
from threefold.kernel.errors import Damaged
from threefold.kernel.output.progress import Progress
from threefold.storage.files import set_keys, set_objects
from threefold.storage.quorum.object_keys import FILES, TIMELINES, WAL, WRAPPED
from threefold.storage.quorum.objects import HEADER_BYTES, Codec, claimed_log
from threefold.storage.stores.store import Gone, ObjectStore, Unknown, Unreadable, digest_of
from threefold.storage.vault import manifest, pack
from threefold.storage.verification import verify_object
from threefold.upkeep.prune.merged_listing import ListedCopies, union
from threefold.upkeep.scrub.repair_plan import FILES_SEAL_BYTES, is_file_slot, prefix_of

_FILE_PACKS: Final = f"{FILES}/{set_keys.PACKS}"
_READ_WHOLE: Final = (WRAPPED, TIMELINES)  # few and small
_READ_IN_PARTS: Final = (manifest.PREFIX, pack.PREFIX, WAL, _FILE_PACKS, f"{FILES}/{set_keys.MANIFESTS}")
_JOURNAL: Final = f"{FILES}/{set_keys.JOURNAL}"

# Each object costs three reads on each store. Beyond these numbers, the objects take turns from day to day.
_OBJECTS_A_DAY: Final = 10_000
_ENTRIES_A_DAY: Final = 500
_RANGE_BYTES: Final = 32
# The packs and the other objects each get this much for samples.
_SAMPLE_SHARE: Final = 0.006  # of the bytes on all stores
_MAX_SAMPLE_BYTES: Final = 64 * 2**20
_MAX_SAMPLES: Final = 100

_MAX_CONCURRENT: Final = 4
_MAX_CONSECUTIVE_FAILURES: Final = 4  # then the store gets no further requests


@dataclass(slots=True)
class SpotReport:
    """What a spot check has read, and the ``suspects``. ``away`` has the reason for each store that did not answer."""

    objects: int = 0
    stored_bytes: int = 0
    read_bytes: int = 0
    suspects: list[ListedCopies] = field(default_factory=list)
    away: dict[str, str] = field(default_factory=dict)
    needs_scrub: bool = False  # the suspects have shown that several objects are lost


class SpotCheck:
    """One spot check of all stores."""

    def __init__(self, stores: Mapping[str, ObjectStore], keyring: Keyring, clock: Clock, progress: Progress) -> None:
        """Prepare the check without sending a request."""
        self._stores = stores
        self._keyring = keyring
        self._clock = clock
        self._progress = progress
        self._report = SpotReport()
        self._opener = pack.PackOpener(keyring)
        self._consecutive_failures = dict.fromkeys(stores, 0)
        self._with_digests = set(stores)  # a store leaves this set if it computes none, or is too slow for that

    async def run(self, known_lost: Collection[str] = ()) -> SpotReport:
        """Check today's objects, except those that are ``known_lost``."""
        report = self._report
        objects = await self._list(_READ_WHOLE)
        objects += self._due_today(await self._list(_READ_IN_PARTS), _OBJECTS_A_DAY)
        objects += self._due_today(await self._list([_JOURNAL]), _ENTRIES_A_DAY)
        objects = [seen for seen in objects if seen.key not in known_lost]
        objects.sort(key=lambda _: self._clock.random())
        report.objects = len(objects)
        self._progress.step("spot-check", "looking for damaged objects", total=len(objects), unit="objects")

        waiting = iter(objects)
        passed: list[ListedCopies] = []

        async def check_waiting() -> None:
            """Check one waiting object after the other."""
            for seen in waiting:
                if await self._passes(self._compare(seen), seen):
                    passed.append(seen)
                self._progress.advance(1)

        await asyncio.gather(*(check_waiting() for _ in range(_MAX_CONCURRENT)))
        await self._sample([seen for seen in passed if _is_pack(seen.key)], self._authenticate_chunk)
        others = [seen for seen in passed if not _is_pack(seen.key) and prefix_of(seen.key) not in _READ_WHOLE]
        others.sort(key=lambda seen: is_file_slot(seen.key))  # the many small entries must not take all samples
        await self._sample(others, self._authenticate_object)
        return report

    async def _list(self, prefixes: Iterable[str]) -> list[ListedCopies]:
        """List the objects under these prefixes, and count their bytes."""
        away = self._report.away
        listed = [seen for prefix in prefixes async for seen in union(self._stores, prefix, self._clock, away)]
        self._report.stored_bytes += sum(sum(seen.sizes.values()) for seen in listed)
        return listed

    def _due_today(self, objects: Sequence[ListedCopies], limit: int) -> list[ListedCopies]:
        """Return about ``limit`` objects at most, so that consecutive days cover all."""
        days = math.ceil(len(objects) / limit)
        today = self._clock.now().toordinal()
        return [seen for seen in objects if zlib.crc32(seen.key.encode()) % days == today % days]

    async def _passes(self, check: Awaitable[None], seen: ListedCopies) -> bool:
        """Run one check of an object, and note the object as a suspect if the check raises Damaged."""
        try:
            await check
        except Damaged:
            self._report.suspects.append(seen)
            return False
        return True

    async def _compare(self, seen: ListedCopies) -> None:
        """Compare the copies of an object with each other, and with the format of its kind. Raises Damaged."""
        key = seen.key
        if not all(seen.sizes.values()):
            raise Damaged(f"a copy of {key} is empty")
        is_small = prefix_of(key) in _READ_WHOLE
        length = max(seen.sizes.values()) if is_small else HEADER_BYTES
        names = self._answering(seen)
        heads = await asyncio.gather(*(self._request(name, key, 0, length) for name in names))

        sizes_by_head: dict[bytes, dict[str, int]] = {}
        for name, answer in zip(names, heads, strict=True):
            if (head := _bytes_of(key, answer)) is None:
                continue
            if is_file_slot(key) and seen.sizes[name] <= FILES_SEAL_BYTES:
                self._verify(key, head)
            else:
                sizes_by_head.setdefault(head, {})[name] = seen.sizes[name]
        if len(sizes_by_head) > 1 and prefix_of(key) != WAL:
            raise Damaged(f"the copies of {key} differ")

        for head, sizes in sizes_by_head.items():
            if is_small:
                self._verify(key, head)
            else:
                _check_head(key, head, self._keyring)
                await self._compare_rest(ListedCopies(key, sizes))

    async def _compare_rest(self, seen: ListedCopies) -> None:
        """Compare copies that begin with the same bytes. Raises Damaged."""
        key = seen.key
        size = max(seen.sizes.values())
        if size != min(seen.sizes.values()):
            raise Damaged(f"a copy of {key} has a wrong size")
        tail_start = max(size - _RANGE_BYTES, 0)
        tail = await self._read_equal(seen, tail_start, _RANGE_BYTES)
        if tail is not None and _is_pack(key):
            pack.index_begin(tail)
        await self._read_equal(seen, int(self._clock.random() * tail_start), _RANGE_BYTES)
        await self._compare_digests(seen)

    async def _compare_digests(self, seen: ListedCopies) -> None:
        """Raise Damaged if two stores compute different digests of an object, which shows any changed byte."""
        names = [name for name in self._answering(seen) if name in self._with_digests]
        if len(names) <= 1:
            return
        answers = await asyncio.gather(*(digest_of(self._stores[name], seen.key) for name in names))
        digests = set()
        for name, answer in zip(names, answers, strict=True):
            if answer is not None and (digest := _bytes_of(seen.key, answer)):
                digests.add(digest)
            elif not isinstance(answer, Gone):
                self._with_digests.discard(name)
        if len(digests) > 1:
            raise Damaged(f"the copies of {seen.key} differ")

    async def _sample(
        self, objects: Sequence[ListedCopies], authenticate: Callable[[str, str, int, int], Awaitable[None]]
    ) -> None:
        """Authenticate samples of these objects, each from a random store, until the bytes for samples are used up.

        ``authenticate`` gets the store, the key, the object's size, and the bytes that it may read.
        """
        report = self._report
        limit = report.read_bytes + min(int(report.stored_bytes * _SAMPLE_SHARE), _MAX_SAMPLE_BYTES)
        for seen in objects[:_MAX_SAMPLES]:
            if names := self._answering(seen):
                name = names[int(self._clock.random() * len(names))]
                await self._passes(authenticate(name, seen.key, seen.sizes[name], limit - report.read_bytes), seen)

    async def _authenticate_object(self, name: str, key: str, size: int, room: int) -> None:
        """Verify one copy of an object, if it has at most ``room`` bytes. Raises Damaged."""
        if size <= room and (body := await self._read(name, key, 0, size)) is not None:
            await asyncio.to_thread(self._verify, key, body)

    async def _authenticate_chunk(self, name: str, key: str, size: int, room: int) -> None:
        """Verify the index and a random chunk in one copy of a pack, within ``room`` bytes. Raises Damaged."""
        trailer = await self._read(name, key, size - pack.TRAILER_BYTES, pack.TRAILER_BYTES)
        if trailer is None:
            return
        begin = pack.index_begin(trailer)
        if begin >= size:
            raise Damaged(f"the trailer of {key} is damaged")
        room -= size - begin
        if room < 0 or (index := await self._read(name, key, begin, size - begin)) is None:
            return

        chunks = self._opener.index(key.rpartition("/")[2], index, size)
        fitting = [(chunk, place) for chunk, place in chunks if place.stored <= room]
        if fitting:
            # Large chunks are preferred, because they hold most of the bytes.
            chunk, place = max(fitting, key=lambda each: each[1].stored * self._clock.random())
            if (sealed := await self._read(name, key, place.offset, place.stored)) is not None:
                self._opener.decrypt(chunk, place, sealed)

    def _verify(self, key: str, body: bytes) -> None:
        """Verify a whole object. Raises Damaged."""
        codec = Codec(self._keyring, claimed_log(body))
        if prefix_of(key) == WAL:
            codec.open(body)  # `verify_object` would need the size of this log's segments
        else:
            verify_object(key, body, self._keyring, codec)

    def _answering(self, seen: ListedCopies) -> list[str]:
        """Return the stores that list an object, and still get requests."""
        return [name for name in seen.sizes if name not in self._report.away]

    async def _read_equal(self, seen: ListedCopies, start: int, length: int) -> bytes | None:
        """Read a range of each copy. Returns None if no store returns it, and raises Damaged if the copies differ."""
        answers = await asyncio.gather(
            *(self._request(name, seen.key, start, length) for name in self._answering(seen))
        )
        ranges = {_bytes_of(seen.key, answer) for answer in answers} - {None}
        if len(ranges) > 1:
            raise Damaged(f"the copies of {seen.key} differ")
        return ranges.pop() if ranges else None

    async def _read(self, name: str, key: str, start: int, length: int) -> bytes | None:
        """Read a range of one copy. Returns None if the store does not return it. Raises Damaged."""
        return _bytes_of(key, await self._request(name, key, start, length))

    async def _request(self, name: str, key: str, start: int, length: int) -> bytes | Gone | Unknown:
        """Send one read, count its bytes, and give up on a store that repeatedly fails to answer."""
        answer = await self._stores[name].read(key, start=start, length=length)
        if isinstance(answer, bytes):
            self._report.read_bytes += len(answer)
        if isinstance(answer, Unknown) and not isinstance(answer, Unreadable):
            self._consecutive_failures[name] += 1
            if self._consecutive_failures[name] >= _MAX_CONSECUTIVE_FAILURES:
                self._report.away[name] = answer.reason
        else:
            self._consecutive_failures[name] = 0
        return answer


def _bytes_of(key: str, answer: bytes | Gone | Unknown) -> bytes | None:
    """Return the bytes of an answer, if it has any. Raises Damaged if the store itself reports damage."""
    if isinstance(answer, Unreadable):
        raise Damaged(f"a store cannot read {key}")
    return answer if isinstance(answer, bytes) else None


def _is_pack(key: str) -> bool:
    """Decide whether a key names a pack of the database or of the files."""
    return key.startswith((f"{pack.PREFIX}/", f"{_FILE_PACKS}/"))


def _check_head(key: str, head: bytes, keyring: Keyring) -> None:
    """Raise Damaged unless ``head`` can be the beginning of this object. A segment's header is authenticated."""
    if _is_pack(key):
        if not pack.begins_as_pack(head[: pack.HEADER_BYTES]):
            raise Damaged(f"{key} has no valid pack header")
    elif prefix_of(key) == WAL:
        Codec(keyring, claimed_log(head)).open_header(head)
    elif prefix_of(key) == FILES:
        set_objects.header_end(key, head)
    else:
        manifest.decode_summary(key.rpartition("/")[2], head, keyring)
