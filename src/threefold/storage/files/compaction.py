"""Writes a manifest that replaces the previous one and the journal since, and decides what prune may delete.

A compaction claims a number, *then* reads the newest manifest. Readers use the highest number. Objects are unneeded
only on account of a manifest that was on two stores while no higher number was claimed. Every later manifest descends
from that one, and an agent names only new packs, and chunks of current versions. So what is unneeded once is never
needed again, whatever runs at the same time.

Beside a busy agent, a manifest covers only a beginning of the journal. It replaces no later entry and no pack that one
can add: its summary counts the entries that were read, and the packs that the agent had finished with by then.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from dataclasses import dataclass
from itertools import count, islice
from typing import Final

from threefold.kernel.errors import Damaged, NotFound, Unavailable
from threefold.kernel.majority import QUORUM
from threefold.storage.files import file_version as versions
from threefold.storage.files import set_keys, set_objects
from threefold.storage.files.catalogue import Catalogue, newer_manifest, open_catalogue, set_aside
from threefold.storage.files.choice import SHORTLY_US, Horizon, RecoveryGap, VersionRetention
from threefold.storage.files.journal_reader import read_journal
from threefold.storage.files.pack_writer import Packer
from threefold.storage.files.set_objects import ChunkRow, Container, NoticeKind, SetManifest
from threefold.storage.files.set_stores import SetStores, read_groups
from threefold.storage.files.unsaved_uploads import excuses, unsaved_notices
from threefold.storage.vault.chunker import CHUNK_BYTES, ChunkNamer
from threefold.storage.vault.pack import PACK_BYTES, RECORD_BYTES, compress
from threefold.storage.vault.uploads import Uploads

_SPARSE_SHARE: Final = 0.7  # a pack with less live content is rewritten
_SMALL_PACKS: Final = 8  # this many small packs are joined
_READ_BYTES: Final = 8 * 2**20
_PARALLEL: Final = 16
_ROWS_IN_PIECE: Final = CHUNK_BYTES // set_objects.CHUNK_ROW_BYTES


@dataclass(frozen=True, slots=True)
class Compacted:
    """The result of a compaction, or what it would do.

    ``manifest`` is the number of the newest manifest, and ``written`` says whether this compaction wrote it.
    ``dropped`` counts the expired versions, and ``moved_bytes`` the content that goes into new packs.
    """

    manifest: int
    written: bool
    dropped: int = 0
    moved_bytes: int = 0


async def compact(
    stores: SetStores,
    horizon: Horizon | None = None,
    *,
    repack: bool = False,
    dry_run: bool = False,
    salvage: bool = False,
) -> Compacted:
    """Write a new manifest for a set, which replaces the previous manifest and the journal since.

    With a ``horizon``, versions that no kept recovery point needs are dropped, and nothing is written if nothing would
    change. With ``repack``, sparse and small packs are rewritten. ``dry_run`` only reports what would be done.
    ``salvage`` is as in `Catalogue`, and only for the set's agent, which then has to begin a new run.

    Raises NotFound if the set was never stored, and Unavailable or Damaged.
    """
    if horizon is not None or dry_run:
        async with open_catalogue(stores, settled=True) as catalogue:
            dropped = await asyncio.to_thread(_drop_versions, catalogue, horizon)
            moving = await asyncio.to_thread(_to_move, catalogue, repack=repack)
            is_newest = await stores.newest(set_keys.CLAIMS) == catalogue.manifest_number
            would_change = dropped or moving or catalogue.entries
            if dry_run or (is_newest and not would_change):
                return Compacted(catalogue.manifest_number, False, dropped, sum(moving.values()))
    number = await stores.claim(set_keys.CLAIMS)
    try:
        async with open_catalogue(stores, settled=True, salvage=salvage) as catalogue:
            dropped = await asyncio.to_thread(_drop_versions, catalogue, horizon)
            moving = await asyncio.to_thread(_to_move, catalogue, repack=repack)
            written = await _write(catalogue, number, moving)
            await _publish(catalogue, number, written, horizon)
    finally:
        await stores.close()
    return Compacted(number, True, dropped, sum(moving.values()))


def _drop_versions(catalogue: Catalogue, horizon: Horizon | None) -> int:
    """Remove from the catalogue the versions, chunks and notices that have expired, and count those versions."""
    if horizon is None:
        return 0
    table = catalogue.table
    retention = VersionRetention(catalogue.summary.branches, horizon)
    notices, horizon_us = catalogue.summary.notices, versions.microseconds(horizon.time)
    for notice in unsaved_notices(notices.values()).values():
        if not excuses(notice, catalogue.versions, horizon_us):  # the version that shows this may expire now
            notices[notice.identity] = notice._replace(key="")

    dropped = 0
    table.query("CREATE TABLE used (name BLOB)")
    for key, records in table.walk():
        kept = retention.kept(list(map(versions.decode, dict.fromkeys(records))))
        if len(kept) < len(records):
            dropped += len(records) - len(kept)
            table.query("DELETE FROM versions WHERE key = ?", key)
            table.add(b"".join(map(versions.encode, kept)))
        table.write("INSERT INTO used VALUES (?)", [(name,) for each in kept for name in each.chunks])
    table.query("DELETE FROM chunks WHERE name NOT IN used")
    for each in [
        each for each in notices.values() if 0 < each.until_us < horizon_us and each.kind != NoticeKind.UNSEEN
    ]:
        del notices[each.identity]  # an unseen period stays, because it dates the versions that are kept
    for lost, healed_us in list(catalogue.summary.lost.items()):
        if 0 < healed_us < horizon_us:
            del catalogue.summary.lost[lost]
            dropped += 1  # its versions have expired, and their number is unknown
    if dropped:
        expired = horizon.line, horizon.lsn, horizon_us
        catalogue.summary.expired = max(expired, catalogue.summary.expired)
        catalogue.summary.thinned = _thinned(catalogue.summary.thinned, retention.gaps, horizon_us)
    return dropped


def _thinned(
    earlier: Iterable[tuple[int, int]], gaps: Iterable[RecoveryGap], horizon_us: int
) -> tuple[tuple[int, int], ...]:
    """Return the periods after the horizon that lack versions, without those that another period contains."""
    new = [
        (versions.microseconds(each.since) + SHORTLY_US, versions.microseconds(each.until) - SHORTLY_US)
        for each in gaps
    ]
    found: list[tuple[int, int]] = []
    reached = horizon_us
    for since, until in sorted([*earlier, *new], key=lambda period: (period[0], -period[1])):
        if until > max(since, reached):
            found.append((since, until))
            reached = until
    return tuple(found)


def _to_move(catalogue: Catalogue, *, repack: bool) -> dict[int, int]:
    """Choose the containers whose chunks are to be moved into new packs, and return the live bytes of each.

    These are all entries of the journal that hold content, and with ``repack`` also sparse and small packs.
    """
    statement = "SELECT container, sum(stored + ?) FROM chunks GROUP BY container"
    live = dict(catalogue.table.query(statement, RECORD_BYTES))
    containers = catalogue.containers
    moving = {at for at in live if containers[at].base}
    if repack:
        moving |= {at for at in live if live[at] < _SPARSE_SHARE * (containers[at].size - 100)}
        small = {at for at in live if containers[at].size < PACK_BYTES // 4}
        if len(small) >= _SMALL_PACKS:
            moving |= small
    return {at: live[at] for at in sorted(moving)}


async def _write(catalogue: Catalogue, number: int, moving: Collection[int]) -> SetManifest:
    """Upload all packs for the manifest ``number``, and return that manifest, which is not stored yet.

    The packs hold the chunks of the containers ``moving``, and the pieces of the lists of versions and chunks.
    """
    stores = catalogue.stores
    indexes = count()

    def new_id() -> str:
        """Return the id for the next pack that this compaction writes."""
        return set_keys.new_pack_id(set_keys.BY_MANIFEST, number, next(indexes), stores.clock.new_id())

    async with Uploads(stores.stores, stores.clock, in_memory=2) as uploads:
        await _move(catalogue, Packer(stores, uploads, new_id), moving)
        used = await asyncio.to_thread(catalogue.table.query, "SELECT DISTINCT container FROM chunks")
        renumbered = {old: new for new, (old,) in enumerate(used)}
        packer = Packer(stores, uploads, new_id)
        packer.containers = [catalogue.containers[old] for old in renumbered]
        version_pieces = await _store_pieces(stores, packer, _version_pieces(catalogue))
        chunk_pieces = await _store_pieces(stores, packer, _chunk_pieces(catalogue, renumbered))
        await packer.end_pack()
        await uploads.finish()
    return SetManifest(catalogue.summary, tuple(packer.containers), version_pieces, chunk_pieces)


async def _move(catalogue: Catalogue, packer: Packer, moving: Collection[int]) -> None:
    """Copy the live chunks of these containers into new packs. A chunk that is lost keeps its place."""
    stores = catalogue.stores
    table = catalogue.table
    packer.containers = catalogue.containers
    await asyncio.to_thread(table.query, "CREATE INDEX places ON chunks (container, offset)")

    async def read(at: int) -> list[tuple[bytes, int, bytes]]:
        """Read the live chunks of one container, and return the name, size and compressed content of each."""
        rows = table.query("SELECT * FROM chunks WHERE container = ? ORDER BY offset", at)
        wanted = [(row[0], set_objects.place_of(catalogue.containers, *row[1:])) for row in rows]
        found = []
        for group in read_groups(wanted):
            try:
                found += await asyncio.to_thread(_compressed, group, await stores.chunks(group))
            except (Damaged, NotFound) as error:
                stores.note(f"content of {stores.name} cannot be moved: {error.message}")
        return found

    for group in _parallel_groups(catalogue.containers, moving):
        for chunks in await asyncio.gather(*map(read, group)):
            for chunk in chunks:
                packer.add(*chunk)
                await packer.upload_full()
        await asyncio.to_thread(table.add_chunks, packer.rows)
        packer.rows.clear()
    await packer.end_pack()


def _compressed(
    wanted: Sequence[tuple[bytes, set_objects.ChunkPlace]], plain: Iterable[bytes]
) -> list[tuple[bytes, int, bytes]]:
    """Compress chunks that were read, and return the name, plain size and compressed bytes that `Packer.add` takes."""
    return [(name, place.size, compress(each)) for (name, place), each in zip(wanted, plain, strict=True)]


def _parallel_groups(containers: Sequence[Container], moving: Iterable[int]) -> Iterator[list[int]]:
    """Divide the containers to move into groups that are read at the same time, limited in number and bytes."""
    group: list[int] = []
    for at in moving:
        group.append(at)
        if len(group) >= _PARALLEL or sum(containers[each].size for each in group) >= _READ_BYTES:
            yield group
            group = []
    yield group


def _version_pieces(catalogue: Catalogue) -> Iterator[bytes]:
    """Yield the records of all versions in tree order, cut into the pieces of about 1 MiB that a manifest stores."""
    piece = bytearray()
    for _, records in catalogue.table.walk():
        piece += b"".join(records)
        if len(piece) >= CHUNK_BYTES:
            yield bytes(piece)
            piece.clear()
    yield bytes(piece)


def _chunk_pieces(catalogue: Catalogue, renumbered: dict[int, int]) -> Iterator[bytes]:
    """Yield the table of all chunks' locations, cut into the pieces that a manifest stores.

    ``renumbered`` maps the index of a container in the catalogue to its index in the new manifest.
    """
    last = b""
    while rows := catalogue.table.query("SELECT * FROM chunks WHERE name > ? ORDER BY 1 LIMIT ?", last, _ROWS_IN_PIECE):
        yield set_objects.pack_rows(
            (name, renumbered[at], offset, stored, size) for name, at, offset, stored, size in rows
        )
        last = rows[-1][0]


async def _store_pieces(stores: SetStores, packer: Packer, pieces: Iterator[bytes]) -> tuple[ChunkRow, ...]:
    """Store pieces of a manifest as chunks in packs, and return the location of each."""
    namer = ChunkNamer(stores.keyring)

    def add_next() -> list[ChunkRow]:
        """Add the next piece to the pack, and return its location in a list, which is empty after the last piece."""
        return [packer.add(namer.name(piece), len(piece), compress(piece)) for piece in islice(pieces, 1)]

    rows: list[ChunkRow] = []
    while added := await asyncio.to_thread(add_next):
        rows += added
        await packer.upload_full()
    return tuple(rows)


async def _publish(catalogue: Catalogue, number: int, manifest: SetManifest, horizon: Horizon | None) -> None:
    """Store a manifest on two stores under its claimed number, so that readers use it.

    Raises Unavailable if versions were dropped by a horizon and a new branch has begun meanwhile, or if too few stores
    answer. The membership of the stores is checked before and after.
    """
    stores = catalogue.stores
    key = set_keys.numbered(set_keys.MANIFESTS, stores.name, number)
    body = set_objects.encode_manifest(manifest, key, stores.keyring, stores.nonce())
    # A new branch may inherit versions from before the horizon.
    if horizon is not None and await _has_new_branch(catalogue):
        raise Unavailable(f"a new history of {stores.name} began during the compaction", hint="run the command again")
    await stores.still_members()
    if not await stores.put(key, body, awaited=False):
        raise Damaged(f"a store has a different object with the key {key}")
    await stores.still_members()


async def _has_new_branch(catalogue: Catalogue) -> bool:
    """Decide whether a run that the catalogue does not have yet has begun a branch, which may inherit old versions."""
    stores = catalogue.stores
    summary = catalogue.summary
    for run in range(summary.run + 1, await stores.newest(set_keys.RUNS, summary.run) + 1):
        found = await stores.copies(set_keys.slot_key(stores.name, run, 0), set_objects.decode_slot, wanted=QUORUM)
        if any(isinstance(each, set_objects.JournalEntry) and each.branches for each in found):
            return True
    return False


async def needed(stores: SetStores, on_lost: Callable[[str], None] = lambda _: None) -> dict[str, int]:
    """Return the objects that a recovery of the set reads: the size of each by key, or 0 where that is unknown.

    Only the newest manifest without its pieces, and the headers of the journal since, are read. ``on_lost`` gets the
    key of each entry that no store has intact. A busy agent needs further objects at once, so the result is no reason
    to delete any. Raises Unavailable or Damaged.
    """
    number, manifest = await newer_manifest(stores, 0) or (0, SetManifest(set_objects.JournalSummary(), (), (), ()))
    found: dict[str, int] = {}
    if number:
        found[set_keys.numbered(set_keys.MANIFESTS, stores.name, number)] = 0
    containers = list(manifest.containers)
    async for each in read_journal(stores, manifest.summary.run, manifest.summary.count, thorough=True):
        key = set_keys.slot_key(stores.name, each.run, each.slot)
        found[key] = 0
        if each.entry is None:
            on_lost(key)
            continue
        used = {row[1] for row in set_objects.unpack_rows(each.entry.chunks)}
        containers += [each.entry.containers[at] for at in used]
    return found | {each.key: each.base + each.size for each in containers}


async def read_notices(stores: SetStores) -> list[set_objects.SetNotice]:
    """Return the notices of a set, from its newest manifest and the journal since. Raises Unavailable or Damaged."""
    _, manifest = await newer_manifest(stores, 0) or (0, SetManifest(set_objects.JournalSummary(), (), (), ()))
    notices = manifest.summary.notices
    async for each in read_journal(stores, manifest.summary.run, manifest.summary.count, thorough=True):
        set_objects.add_notices(notices, each.entry.notices if each.entry else ())
    return list(notices.values())


async def settled_manifest(stores: SetStores) -> tuple[int, SetManifest] | None:
    """Return the number and content of the manifest on account of which prune may delete, or None if there is none.

    That is the manifest with the newest claim, if two stores have it. Raises Unavailable or Damaged.
    """
    number = await stores.newest(set_keys.CLAIMS)
    key = set_keys.numbered(set_keys.MANIFESTS, stores.name, number)
    copies = await stores.copies(key, set_objects.decode_manifest, wanted=QUORUM)
    if len(copies) < QUORUM or await stores.newest(set_keys.CLAIMS, number) != number:
        return None
    return number, copies[0]


def unneeded(name: str, number: int, manifest: SetManifest, listed: Iterable[str]) -> set[str]:
    """Return those of the ``listed`` keys of the set ``name`` that a `settled_manifest` has made unnecessary.

    Before deleting them, the caller has to check that the manifest's packs exist.
    """
    named = {each.key for each in manifest.containers}
    keys = ((each, set_keys.parse(each)) for each in listed if each not in named)
    return {each for each, at in keys if at and at.name == name and _is_replaced(at, number, manifest.summary)}


def _is_replaced(key: set_keys.Key, manifest: int, covered: set_objects.JournalSummary) -> bool:
    """Decide whether the manifest with this number supersedes an object that it does not name, so that it may go.

    ``covered`` is the manifest's summary. Claims stay. So do the slots after the end of a run, because one of them is
    its seal (invariant 4). A manifest that was set aside stays, with every pack that it may name.
    """
    if key.kind == set_keys.JOURNAL:
        covered_slots = covered.count if key.number == covered.run else covered.ends.get(key.number, 0)
        return key.index < covered_slots
    aside = set_aside(covered)
    if aside and (key.writer == set_keys.BY_RUN or key.number <= aside[-1]):
        return False
    if key.writer == set_keys.BY_RUN:
        return (key.number, key.index) < (covered.run, covered.packs)
    if key.writer == set_keys.BY_MANIFEST:
        return key.number <= manifest
    return key.kind == set_keys.MANIFESTS and key.number < manifest
