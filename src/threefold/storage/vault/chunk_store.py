"""Reads and writes snapshots on the stores: the catalogue, the manifests, and the chunks.

A listing may be incomplete (invariant 2). So the listings of all stores are combined, stores that do not answer are
reported, and the presence of a pack is checked by reading its end. A truncated pack does not count as a copy.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import chain
from typing import Final, TypeVar

from threefold.kernel.clock import Clock
from threefold.kernel.crypto.keys import Keyring
from threefold.kernel.errors import Damaged, NotFound, Unavailable
from threefold.kernel.majority import QUORUM
from threefold.kernel.output.notes import StoreAway
from threefold.kernel.output.words import plural
from threefold.kernel.postgres_versions import require_known
from threefold.storage.stores.reads import Reader
from threefold.storage.stores.store import ObjectStore, Unknown, list_pages
from threefold.storage.stores.strays import is_stray
from threefold.storage.vault import manifest as manifests
from threefold.storage.vault import pack as packs
from threefold.storage.vault.chunker import ChunkNamer
from threefold.storage.vault.copy_records import CopyRecords, Pin
from threefold.storage.vault.delete_intents import NeededLog, SnapshotRisk, read_marks, too_few_copies, withdraw
from threefold.storage.vault.manifest import Manifest, Summary
from threefold.storage.vault.pack import ChunkLocation
from threefold.storage.vault.presence import Presence, presence_of, reusable_packs
from threefold.storage.vault.revisions import by_original, original
from threefold.storage.vault.stored_copy_records import read_copy_records
from threefold.storage.vault.uploads import UPLOAD_TIMEOUT_S, Uploads

S = TypeVar("S")
R = TypeVar("R")
_Open = Callable[[bytes, ChunkLocation, memoryview], bytes]  # name, location and stored bytes; raises Damaged

_MAX_CONCURRENT: Final = 16
_RETRY_PAUSE_S: Final = 8.0
_REVISIONS_CACHE_S: Final = 60.0
_KNOWN_SNAPSHOTS: Final = 2  # unchanged chunks are in the newest snapshots, so older ones add almost nothing


@dataclass(frozen=True, slots=True)
class SnapshotCatalogue:
    """The list of all snapshots, oldest first, each with its newest readable revision (vault/revisions.py).

    ``found_on`` names, for the id of each snapshot or revision, the stores that list it.
    """

    summaries: tuple[Summary, ...]
    found_on: Mapping[str, frozenset[str]]
    damaged: tuple[str, ...]  # ids without any readable copy or revision
    notes: tuple[str, ...]
    unanswered: tuple[str, ...] = ()  # those of ``damaged`` that a silent store may have intact
    records: CopyRecords = field(default_factory=CopyRecords)

    def lost_pins(self) -> list[Pin]:
        """Return the pins whose snapshot no store lists. While a store does not answer, that is unknown."""
        stored = set(map(original, self.found_on))
        return [] if self.notes else [each for each in self.records.pins if each.snapshot not in stored]


class Vault:
    """Lists, publishes and reads the snapshots on ``stores``: all stores, or the single one to restore from."""

    def __init__(
        self,
        stores: Mapping[str, ObjectStore],
        keyring: Keyring,
        clock: Clock,
        *,
        note: Callable[[str], None] = lambda _: None,
        read_timeout_s: float = 60.0,
    ) -> None:
        """Prepare access to the snapshots without sending a request. ``note`` gets messages for the user."""
        self.stores = stores
        self.keyring = keyring
        self.clock = clock
        self.note = note
        self.reader = Reader(stores, clock, note, timeout_s=read_timeout_s)
        self._read_snapshots: set[str] = set()  # the original ids of the snapshots read so far
        self._revisions_cache: tuple[float, list[dict[bytes, ChunkLocation]], Unavailable | None] | None = None
        self._unavailable_packs: set[str] = set()  # packs that could not be read because a store was unavailable
        self._revisions_lock = asyncio.Lock()
        self._opener = packs.PackOpener(keyring)
        self._namer = ChunkNamer(keyring)

    async def catalogue(self) -> SnapshotCatalogue:
        """List all snapshots. Raises Unavailable if no store answers."""
        (found_on, notes), records = await asyncio.gather(
            self._listed(manifests.PREFIX), read_copy_records(self.stores, self.keyring)
        )
        latest: dict[str, Summary] = {}
        damaged: dict[str, Exception] = {}
        ids = sorted(key.rpartition("/")[2] for key in found_on)
        for snapshot, summary in zip(ids, await _map_concurrently(ids, self._summary), strict=True):
            key = manifests.snapshot_key(snapshot)
            if isinstance(summary, Summary):
                latest[original(snapshot)] = records.applied(summary)
            elif isinstance(summary, Damaged) and await is_stray(self.stores.values(), key):
                del found_on[key]
            else:
                damaged[snapshot] = summary
                notes.append(f"snapshot {snapshot}: {summary.message}")
        lost = tuple(snapshot for snapshot in damaged if original(snapshot) not in latest)
        where = {key.rpartition("/")[2]: frozenset(names) for key, names in found_on.items()}
        # An id has the start in whole seconds, and then random digits.
        oldest_first = sorted(latest.values(), key=lambda each: (each.id.partition("-")[0], each.stopped))
        unanswered = tuple(snapshot for snapshot in lost if isinstance(damaged[snapshot], Unavailable))
        return SnapshotCatalogue(tuple(oldest_first), where, lost, tuple(notes), unanswered, records)

    async def manifest(self, snapshot: str) -> Manifest:
        """Read the manifest of the snapshot or revision with exactly this id. Raises NotFound, Damaged, Unavailable."""

        async def accept(data: bytes) -> Manifest:
            """Verify and decode one store's copy of the manifest, in a thread. Raises Damaged."""
            return await asyncio.to_thread(manifests.decode, snapshot, data, self.keyring)

        self._read_snapshots.add(original(snapshot))
        return await self.reader.read(manifests.snapshot_key(snapshot), accept)

    async def restorable(self, snapshot: str) -> Manifest:
        """Read a snapshot's manifest as `any_revision` does, and check that its PostgreSQL version is supported.

        This is for a caller that reads the database's files or its log. Raises UnknownVersion for another major
        version.
        """
        manifest = await self.any_revision(snapshot)
        require_known(manifest.summary.major, f"snapshot {original(snapshot)}")
        return manifest

    async def any_revision(self, snapshot: str) -> Manifest:
        """Read the manifest with this id, or if that fails, the newest readable revision of the same snapshot.

        Raises NotFound, Damaged or Unavailable if no revision can be read.
        """
        try:
            return await self.manifest(snapshot)
        except (Damaged, NotFound, Unavailable) as error:
            listed, _ = await self._listed(manifests.PREFIX)
            revisions = by_original(key.rpartition("/")[2] for key in listed).get(original(snapshot), [])
            for other in reversed([each for each in revisions if each != snapshot]):
                with contextlib.suppress(Damaged, NotFound, Unavailable):
                    manifest = await self.manifest(other)
                    self.note(f"snapshot {original(snapshot)}: using its revision {other}, because {error.message}")
                    return manifest
            raise

    async def publish(self, manifest: Manifest) -> tuple[int, Mapping[str, Sequence[str]]]:
        """Make a snapshot visible by writing its manifest to the stores. Its packs and its WAL must be there already.

        Returns the size of the manifest, and the keys that each store lacks.
        """
        body = await asyncio.to_thread(manifests.encode, manifest, self.keyring, self.clock.new_id())
        async with Uploads(self.stores, self.clock) as uploads:
            await uploads.put(manifests.snapshot_key(manifest.summary.id), body)
            await uploads.finish()
        return len(body), uploads.missing

    async def known_chunks(self) -> dict[bytes, ChunkLocation]:
        """Return the chunks that a new snapshot need not upload: those of the newest snapshots and of interrupted ones.

        A chunk is included only if two stores show a copy of its pack without a sign of damage (presence.py),
        and if prune has not marked that pack.
        """
        found_on, _ = await self._listed(manifests.PREFIX)
        known: dict[bytes, ChunkLocation] = {}
        revisions = by_original(key.rpartition("/")[2] for key in found_on)
        newest = [manifests.snapshot_key(revisions[each][-1]) for each in sorted(revisions)[-_KNOWN_SNAPSHOTS:]]
        for key in newest:
            try:
                known |= (await self.manifest(key.rpartition("/")[2])).known()
            except (Damaged, NotFound, Unavailable) as error:
                self.note(f"no chunks of {key} are reused: {error.message}")
        named = {place.pack for place in known.values()}
        # Packs from the second of the newest snapshot on. The rest of an id is random, so it has no order.
        since = newest[-1].rpartition("/")[2].partition("-")[0] if newest else ""
        orphans, _ = await self._listed(packs.PREFIX, after=packs.pack_key(since) if since else "")
        unnamed = [key for key in orphans if key.rpartition("/")[2] not in named]
        indexes = await _map_concurrently(unnamed, self._index_of(orphans))
        known = {name: place for places in reversed(indexes) for name, place in places.items()} | known
        doomed = (await read_marks(self.stores, self.keyring)).marked_keys()
        known = {name: place for name, place in known.items() if packs.pack_key(place.pack) not in doomed}
        reusable = await reusable_packs(self.stores, self._opener, known)
        if others := {place.pack for place in known.values()} - reusable:
            self.note(f"not reusing {plural(len(others), 'pack')} without an intact copy on two stores")
        return {name: place for name, place in known.items() if place.pack in reusable}

    async def unaffected(self, manifest: Manifest, log: NeededLog) -> None:
        """Check after `publish` that no prune is deleting objects of this snapshot.

        Raises Unavailable if a prune is deleting some, or if that is unknown. The manifest is deleted only in the first
        case: another prune may already rely on it, and a missing answer is no reason to remove a valid snapshot.
        vault/delete_intents.py explains why this order of steps is safe.
        """
        trouble = await self.endangered(manifest, log)
        if not trouble:
            return
        key = manifests.snapshot_key(manifest.summary.id)
        if not trouble.known:
            raise Unavailable(
                f"{trouble.why}, so it is unknown whether {key} can be restored",
                hint="the snapshot is kept; check it with `threefold verify`, or take another one",
            )
        held = await withdraw(self.stores, self.clock, key)
        also = f"; {', '.join(held)} may still have its manifest" if held else ""
        raise Unavailable(f"{trouble.why}{also}", hint="take the snapshot again; only missing data is uploaded")

    async def endangered(self, manifest: Manifest, log: NeededLog | None = None) -> SnapshotRisk | None:
        """Return why objects that a snapshot needs may be deleted or missing at this moment, or None if all are safe.

        If ``log`` is None, only the packs are checked. That suffices for a revision, which needs the same log as its
        original, and that was checked before.

        While stores do not answer, the result is unknown (invariant 7), and the check is repeated until the timeout of
        an upload. A prune that starts during this time sees the manifest and keeps its packs.
        """
        until = self.clock.monotonic() + UPLOAD_TIMEOUT_S
        while True:
            found = await self._endangered(manifest, log)
            if found is None or found.known or self.clock.monotonic() >= until:
                return found
            await self.clock.sleep(_RETRY_PAUSE_S)

    async def _endangered(self, manifest: Manifest, log: NeededLog | None) -> SnapshotRisk | None:
        """Check once that no delete intent names an object of the snapshot and that all exist. Return any risk."""
        marks = await read_marks(self.stores, self.keyring)
        going = marks.intent_keys()
        if marks.unreadable_intent or not going.isdisjoint(manifest.pack_keys()):
            return SnapshotRisk("`threefold prune` was deleting packs that this snapshot shares with earlier ones")
        if log is not None and any(map(log.needs, going)):
            return SnapshotRisk("`threefold prune` was deleting the log that this snapshot begins with")
        if len(marks.listed) < QUORUM or marks.intent_unanswered:
            return SnapshotRisk("too few stores answer whether a prune is deleting objects", known=False)
        # A delete intent may have been carried out and removed since. What it deleted is absent now.
        presence = await self.presence(packs.ends(manifest.places), enough=QUORUM)
        trouble = too_few_copies(presence, "packs", needed=QUORUM)
        if trouble is None and log is not None:
            # One copy of a log segment is enough: the manifest protects it from prune, and a scrub adds the second.
            trouble = too_few_copies(await log.presence(enough=QUORUM), "segments of the log", needed=1)
        return trouble

    async def presence(self, reaches: Mapping[str, int], *, enough: int | None = None) -> dict[str, Presence]:
        """Find out which stores have a usable copy of each pack in ``reaches``.

        ``reaches`` has, for each pack, the end of its last needed chunk (`pack.ends`). The last bytes before that end
        are read, so a truncated copy does not count. With ``enough``, slower stores are not awaited once each pack was
        found on that many stores.
        """

        async def has(store: ObjectStore, pack: str) -> bool | Unknown:
            """Ask one store whether its copy of a pack reaches to the end of the last needed chunk."""
            start = reaches[pack] - packs.TAG_BYTES
            answer = await store.read(packs.pack_key(pack), start=start, length=packs.TAG_BYTES)
            return answer if isinstance(answer, Unknown) else isinstance(answer, bytes) and packs.ends_as_chunk(answer)

        return await presence_of(self.stores, sorted(reaches), has, enough=enough)

    async def chunks(self, wanted: Sequence[tuple[bytes, ChunkLocation]]) -> list[bytes]:
        """Read adjacent chunks of one pack with one request, and return their plaintext.

        If no store has an undamaged copy, the chunks are read from the packs of other revisions of the same snapshots:
        a repack may have moved them, and deleted this pack, after the manifest was read.

        Raises Damaged or NotFound if there is no undamaged copy anywhere, Unavailable if that is unknown (invariant 7).
        """
        return await self._chunks(wanted, self._open)

    async def compressed_chunks(self, wanted: Sequence[tuple[bytes, ChunkLocation]]) -> list[bytes]:
        """Read chunks as `chunks` does, but only authenticate and decrypt them. The caller passes each to `expand`."""
        return await self._chunks(wanted, self._opener.decrypt)

    def expand(self, name: bytes, place: ChunkLocation, compressed: bytes, buffer: memoryview) -> memoryview:
        """Decompress a chunk into ``buffer``, and check it against its name. Thread-safe. Raises Damaged."""
        plain = buffer[: place.size]
        packs.decompress_into(compressed, plain)
        self._check_name(name, place, plain)
        return plain

    async def _chunks(self, wanted: Sequence[tuple[bytes, ChunkLocation]], open_chunk: _Open) -> list[bytes]:
        """Read adjacent chunks of one pack, or from other revisions' packs if that fails, and open each.

        ``open_chunk`` verifies a chunk's stored bytes and returns the form that the caller wants. Raises as `chunks`
        does.
        """
        pack = wanted[0][1].pack
        if pack in self._unavailable_packs:  # do not wait for the timeout again
            with contextlib.suppress(Damaged, NotFound, Unavailable):
                return [
                    await self._from_other_revision(*one, Unavailable(f"pack {pack} cannot be read now"), open_chunk)
                    for one in wanted
                ]
        try:
            return await self._read_adjacent(wanted, open_chunk)
        except Unavailable as error:
            self._unavailable_packs.add(pack)
            return [await self._from_other_revision(*one, error, open_chunk) for one in wanted]
        except (Damaged, NotFound) as error:
            if len(wanted) == 1:
                return [await self._from_other_revision(*wanted[0], error, open_chunk)]
        # Every copy has a damaged chunk, but perhaps a different one in each. So read them one by one.
        return list(chain.from_iterable([await self._chunks([one], open_chunk) for one in wanted]))

    async def _read_adjacent(self, wanted: Sequence[tuple[bytes, ChunkLocation]], open_chunk: _Open) -> list[bytes]:
        """Read the range of a pack that holds these chunks, from a store on which all of them are intact."""
        pack, start = wanted[0][1].pack, wanted[0][1].offset
        last = wanted[-1][1]

        def opened(data: bytes) -> list[bytes]:
            """Cut the wanted chunks out of the range that was read, and open each. Raises Damaged."""
            view = memoryview(data)
            return [open_chunk(name, place, view[place.offset - start :][: place.stored]) for name, place in wanted]

        async def accept(data: bytes) -> list[bytes]:
            """Verify one store's copy of the range by opening its chunks, in a thread."""
            return await asyncio.to_thread(opened, data)

        return await self.reader.read(
            packs.pack_key(pack), accept, start=start, length=last.offset + last.stored - start
        )

    async def _from_other_revision(
        self, name: bytes, place: ChunkLocation, error: Damaged | NotFound | Unavailable, open_chunk: _Open
    ) -> bytes:
        """Read a chunk that is unreadable at ``place`` from another pack, in which another revision has it.

        Raises ``error``, the first failure, if there is no such copy, and Unavailable if that is unknown.
        """
        async with self._revisions_lock:
            now = self.clock.monotonic()
            if self._revisions_cache is None or now - self._revisions_cache[0] >= _REVISIONS_CACHE_S:
                self._revisions_cache = now, *await self._revisions()
            _, others, unknown = self._revisions_cache
        for known in others:
            there = known.get(name)
            if there is not None and there.pack != place.pack:
                try:
                    return (await self._read_adjacent([(name, there)], open_chunk))[0]
                except Unavailable as silent:
                    unknown = silent
                except (Damaged, NotFound):
                    continue
        raise unknown or error

    async def _revisions(self) -> tuple[list[dict[bytes, ChunkLocation]], Unavailable | None]:
        """Return the locations of the chunks in each revision of the snapshots read so far, newest revision first.

        The second value is an error if there may be further revisions, because a store does not answer.
        """
        found = []
        unknown: Unavailable | None = None
        try:
            listed, silent = await self._listed(manifests.PREFIX)
        except Unavailable as error:
            return [], error
        if len(self.stores) - len(silent) < min(QUORUM, len(self.stores)):
            unknown = Unavailable("; ".join(silent))
        wanted = set(self._read_snapshots)
        for snapshot in sorted((key.rpartition("/")[2] for key in listed), reverse=True):
            if original(snapshot) in wanted:
                try:
                    found.append((await self.manifest(snapshot)).known())
                except Unavailable as error:
                    unknown = error
                except (Damaged, NotFound):
                    continue
        return found, unknown

    async def bad_chunks(
        self, store: str, pack: str, chunks: Mapping[bytes, ChunkLocation]
    ) -> set[bytes] | None | Unavailable:
        """Verify these chunks in one store's copy of a pack, and return the names of the damaged ones.

        Returns None if the store does not have the pack, and an Unavailable error if it does not answer.
        """

        def bad(data: bytes) -> set[bytes]:
            """Return the names of the chunks that fail verification in the pack ``data``."""
            view = memoryview(data)
            return {
                name
                for name, place in chunks.items()
                if not self._opens(name, place, bytes(view[place.offset :][: place.stored]))
            }

        answer = await self.stores[store].read(packs.pack_key(pack))
        if isinstance(answer, Unknown):
            return Unavailable(f"{store} does not answer ({answer.reason})")
        return await asyncio.to_thread(bad, answer) if isinstance(answer, bytes) else None

    def _open(self, name: bytes, place: ChunkLocation, sealed: bytes | memoryview) -> bytes:
        """Decrypt a chunk and check its content against its name, which also detects an error of the pack's writer."""
        plain = self._opener.chunk(name, place, sealed)
        self._check_name(name, place, plain)
        return plain

    def _check_name(self, name: bytes, place: ChunkLocation, plain: bytes | memoryview) -> None:
        """Raise Damaged unless ``name`` is the name of the content ``plain``, which is derived from its hash."""
        if not self._namer.is_named(plain, name):
            raise Damaged(f"the content of a chunk in pack {place.pack} does not match its name")

    def _opens(self, name: bytes, place: ChunkLocation, sealed: bytes) -> bool:
        """Decide whether the stored bytes of a chunk are intact: they decrypt, and match the chunk's name."""
        try:
            self._open(name, place, sealed)
        except Damaged:
            return False
        return True

    async def _listed(self, prefix: str, *, after: str = "") -> tuple[dict[str, dict[str, int]], list[str]]:
        """List the objects under ``prefix`` on all stores, and return each key with its size on each store.

        The second value has an error message for each store that does not answer. Raises Unavailable if no store
        answers.
        """
        found: dict[str, dict[str, int]] = {}
        notes: list[str] = []

        async def ask(name: str) -> None:
            """Add one store's listing to the result, or a message if the store does not answer."""
            async for page in list_pages(self.stores[name], prefix, after=after):
                if isinstance(page, Unknown):
                    text = f"cannot list {prefix}/ on {self.stores[name].name} ({page.reason})"
                    notes.append(StoreAway(text).about(name))
                    return
                for listed in page.objects:
                    found.setdefault(listed.key, {})[name] = listed.size

        await _map_concurrently(list(self.stores), ask)
        if len(notes) == len(self.stores):
            raise Unavailable(
                f"cannot list {prefix}/ on any store: {'; '.join(notes)}",
                hint="check the network, then run `threefold check`",
            )
        return found, notes

    async def _summary(self, snapshot: str) -> Summary | Damaged | NotFound | Unavailable:
        """Read only the summary at the beginning of a snapshot's manifest. An error is returned, not raised."""
        length = manifests.SUMMARY_READ_BYTES

        async def accept(data: bytes) -> Summary | int:
            """Decode the summary from one store's first bytes, or return how many bytes that needs."""
            return manifests.decode_summary(snapshot, data, self.keyring)

        try:
            answer = await self.reader.read(manifests.snapshot_key(snapshot), accept, length=length)
            if isinstance(answer, int):
                answer = await self.reader.read(manifests.snapshot_key(snapshot), accept, length=answer)
            if isinstance(answer, int):
                return Damaged(f"the manifest of snapshot {snapshot} is truncated")
            return answer
        except (Damaged, NotFound, Unavailable) as error:
            return error

    def _index_of(
        self, sizes: Mapping[str, Mapping[str, int]]
    ) -> Callable[[str], Awaitable[dict[bytes, ChunkLocation]]]:
        """Return a function that reads the index of a pack, to find the chunks of a pack that no manifest names.

        ``sizes`` has the listed size of each pack on each store.
        """

        async def index(key: str) -> dict[bytes, ChunkLocation]:
            """Return the chunks that the index of the pack ``key`` lists, or none if the index cannot be read."""
            pack, size = key.rpartition("/")[2], max(sizes[key].values())
            start = max(0, size - packs.INDEX_READ_BYTES)

            async def accept(data: bytes) -> dict[bytes, ChunkLocation]:
                """Decrypt the index in one store's copy of the pack's end. Raises Damaged."""
                return dict(self._opener.index(pack, data, size))

            try:
                return await self.reader.read(key, accept, start=start, length=size - start)
            except (Damaged, NotFound, Unavailable):
                return {}  # its chunks are uploaded again

        return index


async def _map_concurrently(items: Sequence[S], work: Callable[[S], Awaitable[R]]) -> list[R]:
    """Run ``work`` on all items, at most `_MAX_CONCURRENT` at a time. The results are in the order of the items."""
    room = asyncio.Semaphore(_MAX_CONCURRENT)

    async def one(item: S) -> R:
        """Run the work on one item, as soon as the limit on concurrent work allows."""
        async with room:
            return await work(item)

    return list(await asyncio.gather(*map(one, items)))
