"""Copies the live chunks of sparse packs into new packs, and writes new revisions of the manifests that name them.

A repack changes and deletes no existing object. It can be interrupted at any point:

1. Read the chunks from any store that has them intact, verify them by name, and encrypt them into new packs with the
   current master key. If no store has an intact copy of a chunk, its old pack is left unchanged.
2. Verify each new pack in memory, write it to *every* store, and read it back from each. Until step 3, no manifest
   names the new packs. If the repack is interrupted, prune deletes them, like those of an interrupted snapshot.
3. Write a new revision of each snapshot that names a repacked pack (vault/revisions.py) to every store, and read it
   back. Then check, as a new snapshot does, whether a prune may be deleting an object that the revision names
   (vault/delete_intents.py). If so, stop.

Both revisions can then be restored. Prune deletes the earlier revision and the old packs in its two phases: only when
the later revision is complete on every store with a complete listing, and only after the grace period. Until then a
recovery that reads the old packs can finish. A snapshot in progress that shares their chunks can finish too: once its
manifest names an old pack, prune keeps that pack.

A repack needs all stores. It is never urgent, so it waits while one store is unavailable.

A recovery that outlasts the grace period finds a moved chunk by name in a revision. A revision is never withdrawn,
because another prune may have deleted its predecessor. A manifest whose packs another prune may be deleting replaces no
other, and nothing is deleted while a delete intent is unreadable. reachability.py and vault/revisions.py cover
concurrent snapshots, lost packs and two repacks.
"""

from __future__ import annotations

import asyncio
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from datetime import datetime
from operator import itemgetter
from typing import Final

from threefold.kernel.clock import Clock
from threefold.kernel.crypto.keys import Keyring
from threefold.kernel.errors import Damaged, NotFound, ThreefoldError, Unavailable
from threefold.kernel.output.progress import Progress
from threefold.kernel.process.tasks import cancel_and_wait
from threefold.storage.stores.store import ObjectStore, Unknown
from threefold.storage.vault import manifest as manifests
from threefold.storage.vault import pack as packs
from threefold.storage.vault.chunk_store import Vault
from threefold.storage.vault.manifest import Manifest, snapshot_key
from threefold.storage.vault.pack import ChunkLocation, PackBuilder, adjacent_chunks
from threefold.storage.vault.revisions import revised_id
from threefold.storage.vault.uploads import create_with_retry
from threefold.storage.vault.vault_validation import check_object
from threefold.upkeep.prune.sparse import RepackPlan

_MAX_CONCURRENT_READS: Final = 3
_MAX_CONCURRENT_UPLOADS: Final = 2
_TRIES: Final = 3
_PAUSE_S: Final = 0.5
_WRITE_TIMEOUT_S: Final = 60.0


@dataclass(slots=True)
class Repacked:
    """The result of `Repack.run`. ``stopped``: why it ended early; a later run continues."""

    packs: list[str] = field(default_factory=list)  # repacked
    copied: int = 0  # bytes of new packs, on one store
    revised: dict[str, str] = field(default_factory=dict)  # snapshot → its new revision
    left: dict[str, str] = field(default_factory=dict)  # pack → why it was left unchanged
    stopped: str = ""


@dataclass(slots=True)
class RepackReport:
    """The repack part of a prune report. Byte counts are totals over all stores."""

    packs: list[str] = field(default_factory=list)  # repacked; in a dry run, those that would be
    snapshots: list[str] = field(default_factory=list)  # snapshots that reference these packs
    copied_bytes: int = 0  # written to new packs; the old packs use space until they are deleted
    won_bytes: int = 0  # freed when the old packs are deleted
    locked_until: datetime | None = None  # some of the replaced objects are under a retention lock until then
    revised: dict[str, str] = field(default_factory=dict)  # snapshot → its new revision
    left: dict[str, str] = field(default_factory=dict)  # pack → why it was left unchanged
    put_off: str = ""  # why the repack was postponed or ended early


@dataclass(frozen=True, slots=True)
class _Chunk:
    """A live chunk on its way from an old pack into a new one."""

    name: bytes
    place: ChunkLocation  # in the old pack
    compressed: bytes


class Repack:
    """One repack run. Writes to all ``stores``."""

    def __init__(self, stores: Mapping[str, ObjectStore], keyring: Keyring, clock: Clock, progress: Progress) -> None:
        self._stores = stores
        self._keyring = keyring
        self._clock = clock
        self._progress = progress
        # A separate instance: a vault that has read manifests also looks for lost chunks in all their revisions.
        self._vault = Vault(stores, keyring, clock, note=progress.note)
        self._moved: dict[ChunkLocation, ChunkLocation] = {}
        self._by_name: dict[bytes, ChunkLocation] = {}
        self._builder = self._new_pack()
        self._uploads: set[asyncio.Task[None]] = set()
        self._done = Repacked()

    async def run(self, plan: RepackPlan, named: Mapping[str, Manifest]) -> Repacked:
        """Copy the live chunks of the plan's packs into new packs, and write revisions of their manifests.

        ``named`` holds the manifests of ``plan.snapshots``. Store failures are reported in the result and not raised.
        """
        self._progress.step("repack", f"repacking {len(plan.packs)} packs", total=plan.copied)
        try:
            await self._copy(plan, named)
            for snapshot in plan.snapshots:
                await self._revise(named[snapshot])
        except (Unavailable, Damaged, NotFound) as error:
            self._done.stopped = error.message
        finally:
            await cancel_and_wait(*self._uploads)
        return self._done

    # --- the chunks ---

    async def _copy(self, plan: RepackPlan, named: Mapping[str, Manifest]) -> None:
        """Copy the live chunks of the sparse packs into new packs, and wait until every store has those.

        A pack with a chunk that no store has intact is left unchanged.
        """
        live = _live_chunks({each.pack for each in plan.packs}, named)
        for sparse in plan.packs:
            try:
                chunks = await self._read(sorted(live[sparse.pack].items()))
            except (Damaged, NotFound) as error:
                self._done.left[sparse.pack] = error.message
                self._progress.note(f"pack {sparse.pack} was left unchanged: {error.message}")
                continue
            for chunk in chunks:
                await self._add(chunk)
            self._done.packs.append(sparse.pack)
            self._progress.advance(sparse.live)
        await self._start_upload()
        while self._uploads:
            await self._wait_for_upload()

    async def _read(self, chunks: Sequence[tuple[ChunkLocation, bytes]]) -> list[_Chunk]:
        """Read chunks of one pack. Raises Damaged or NotFound unless all of them are intact."""
        room = asyncio.Semaphore(_MAX_CONCURRENT_READS)

        async def read(group: list[tuple[ChunkLocation, bytes]]) -> list[_Chunk]:
            """Read a group of adjacent chunks, and compress them for the new pack."""
            async with room:
                plain = await self._vault.chunks([(name, place) for place, name in group])
                return await asyncio.to_thread(
                    lambda: [
                        _Chunk(name, place, packs.compress(data))
                        for (place, name), data in zip(group, plain, strict=True)
                    ]
                )

        answers = await asyncio.gather(*map(read, adjacent_chunks(chunks, itemgetter(0))), return_exceptions=True)
        for answer in answers:
            if isinstance(answer, BaseException):
                raise answer
        return [chunk for answer in answers if not isinstance(answer, BaseException) for chunk in answer]

    async def _add(self, chunk: _Chunk) -> None:
        """Put a chunk into the new pack, unless it was copied before, and record its new location."""
        place = self._by_name.get(chunk.name)
        if place is None:
            place = self._by_name[chunk.name] = self._builder.add(chunk.name, chunk.place.size, chunk.compressed)
        self._moved[chunk.place] = place
        if self._builder.full:
            await self._start_upload()

    async def _start_upload(self) -> None:
        """Finish and verify the pack that is being built, and upload it in the background."""
        if self._builder.empty:
            return
        builder, self._builder = self._builder, self._new_pack()
        while len(self._uploads) >= _MAX_CONCURRENT_UPLOADS:
            await self._wait_for_upload()
        key, body = packs.pack_key(builder.pack), await asyncio.to_thread(builder.finish)
        await asyncio.to_thread(check_object, key, body, self._keyring)
        self._done.copied += len(body)
        self._uploads.add(asyncio.create_task(self._put(key, body)))

    async def _wait_for_upload(self) -> None:
        """Wait until at least one upload of a new pack has ended, and raise its error if it failed."""
        done, self._uploads = await asyncio.wait(self._uploads, return_when=asyncio.FIRST_COMPLETED)
        for task in done:
            task.result()

    def _new_pack(self) -> PackBuilder:
        """Begin an empty pack with a new id. Its suffix admits it to a full server (storage/server/engine.py)."""
        return PackBuilder(packs.new_pack_id(self._clock.now(), self._clock.new_id()) + "-r", self._keyring)

    # --- the manifests ---

    async def _revise(self, manifest: Manifest) -> None:
        """Write a new revision of a manifest that names the new locations of its moved chunks.

        Raises Unavailable if a prune may be deleting an object that the revision names.
        """
        places = [self._moved.get(place, place) for place in manifest.places]
        if places == list(manifest.places):
            return  # all its sparse packs were left unchanged
        snapshot = revised_id(manifest.summary.id, self._clock.new_id())
        revised = replace(manifest, summary=replace(manifest.summary, id=snapshot), places=places)
        body = await asyncio.to_thread(manifests.encode, revised, self._keyring, self._clock.new_id())
        if await asyncio.to_thread(manifests.decode, snapshot, body, self._keyring) != revised:
            raise Damaged(
                f"verification failed: the new manifest of snapshot {manifest.summary.id} decodes differently"
            )
        await self._put(snapshot_key(snapshot), body)
        # A revision is never withdrawn, because another prune may already have deleted the earlier revision in favour
        # of it. Every prune detects endangered revisions itself (reachability.py).
        trouble = await self._vault.endangered(revised)
        if trouble:
            raise Unavailable(trouble.why)
        self._done.revised[manifest.summary.id] = snapshot

    # --- both ---

    async def _put(self, key: str, body: bytes) -> None:
        """Create the object on every store and read it back from each. Raises Unavailable, Damaged."""

        async def on(store: ObjectStore) -> None:
            """Write the object to one store, and check that the store returns the same bytes."""
            await create_with_retry(store, key, body, self._clock, timeout_s=_WRITE_TIMEOUT_S)
            for again in range(_TRIES):
                answer = await store.read(key)
                if not isinstance(answer, Unknown):
                    break
                await self._clock.sleep(_PAUSE_S * (1 + again))
            if isinstance(answer, Unknown):
                raise Unavailable(f"{store.name} does not return {key} after the write ({answer.reason})")
            if answer != body:
                raise Damaged(f"{store.name} does not return {key} as it was written")

        answers = await asyncio.gather(*map(on, self._stores.values()), return_exceptions=True)
        trouble = [answer for answer in answers if isinstance(answer, BaseException)]
        if trouble:
            raise next((each for each in trouble if not isinstance(each, ThreefoldError)), trouble[0])


def _live_chunks(sparse: set[str], named: Mapping[str, Manifest]) -> dict[str, dict[ChunkLocation, bytes]]:
    """Return for each sparse pack the location and name of every chunk that these manifests reference."""
    found: dict[str, dict[ChunkLocation, bytes]] = {pack: {} for pack in sparse}
    for manifest in named.values():
        for name, place in zip(manifest.names, manifest.places, strict=True):
            if place.pack in sparse:
                found[place.pack][place] = name
    return found
