"""A copy of a pack counts if it contains all needed chunks, and shows no sign of damage."""

from __future__ import annotations

from datetime import UTC, datetime

import pytest

from tests.support.sites.recovery import CLOCK, KEYRING, FaultyStore, three_stores
from threefold.kernel.errors import NotFound
from threefold.kernel.lsn import Lsn
from threefold.kernel.output.progress import NoProgress
from threefold.recover.verify_stored import problem_record, verify_stored
from threefold.storage.vault import pack as packs
from threefold.storage.vault.chunk_store import Vault
from threefold.storage.vault.chunker import ChunkNamer
from threefold.storage.vault.manifest import Manifest, Summary
from threefold.storage.vault.pack import ChunkLocation, PackBuilder

AT = datetime(2026, 11, 22, 10, tzinfo=UTC)
PACK = packs.new_pack_id(AT, "0123456789abcdef" * 2)
KEY = packs.pack_key(PACK)


async def stores_with_pack() -> tuple[dict[str, FaultyStore], Vault, dict[bytes, ChunkLocation]]:
    """A pack of three chunks, and a snapshot that needs the first two."""
    builder, namer = PackBuilder(PACK, KEYRING), ChunkNamer(KEYRING)
    plain = [bytes([number]) * 1000 for number in range(3)]
    placed = {namer.name(each): builder.add(namer.name(each), 1000, packs.compress(each)) for each in plain}
    body, stores = builder.finish(), three_stores()
    for store in stores.values():
        await store.create(KEY, body)
    kept = dict(list(placed.items())[:2])
    vault = Vault(stores, KEYRING, CLOCK)
    summary = Summary("20261122T100000Z-01234567", "", 7, 18, 2**24, 1, Lsn(0), Lsn(8), AT, AT, 0, 0)
    await vault.publish(Manifest(summary, (), (), list(kept), list(kept.values())))
    return stores, vault, kept


@pytest.mark.parametrize("by", ["cut", "hole"])
async def test_a_pack_without_a_needed_chunk_does_not_count(by: str) -> None:
    stores, vault, kept = await stores_with_pack()
    end = packs.ends(kept.values())[PACK]
    complete = stores["S1"].objects[KEY]

    def damage(name: str) -> None:
        stores[name].objects[KEY] = (
            complete[: end - 1] if by == "cut" else complete[: end - 20].ljust(len(complete), b"\0")
        )

    assert await vault.known_chunks() == kept
    damage("S1")
    assert await vault.known_chunks() == kept
    presence = (await vault.presence({PACK: end}))[PACK]
    assert (presence.on, presence.absent) == ({"S2", "S3"}, {"S1"})
    report = await verify_stored(vault, NotFound("no log"), NoProgress(), deep=False)
    (found,) = [problem_record(each) for each in report.problems if each.subject == KEY]
    assert (found["store"], found["key"], found["costs_recovery"]) == ("S1", KEY, False)
    assert found["id"] == f"copy-missing/S1/{KEY}"
    damage("S2")
    assert await vault.known_chunks() == {}


async def test_bytes_after_the_last_needed_chunk_may_be_missing() -> None:
    stores, vault, kept = await stores_with_pack()
    for store in stores.values():
        store.objects[KEY] = store.objects[KEY][: packs.ends(kept.values())[PACK]]
    assert await vault.known_chunks() == kept


@pytest.mark.parametrize("chance", ["00", "ff"])
async def test_packs_of_an_attempt_in_the_same_second_are_reused(chance: str) -> None:
    stores, vault, kept = await stores_with_pack()
    later = packs.new_pack_id(AT, chance * 12)
    builder, namer = PackBuilder(later, KEYRING), ChunkNamer(KEYRING)
    name = namer.name(b"unpublished" * 100)
    place = builder.add(name, 1100, packs.compress(b"unpublished" * 100))
    body = builder.finish()
    for store in stores.values():
        await store.create(packs.pack_key(later), body)
    assert await vault.known_chunks() == kept | {name: place}


@pytest.mark.parametrize("part", ["whole", "beginning", "end"])
async def test_a_pack_that_is_overwritten_on_two_stores_is_not_reused(part: str) -> None:
    stores, vault, kept = await stores_with_pack()
    intact = stores["S1"].objects[KEY]
    end = packs.ends(kept.values())[PACK]
    start, stop = {"whole": (0, len(intact)), "beginning": (0, 30), "end": (end - 30, len(intact))}[part]
    overwritten = intact[:start] + b"x" * (stop - start) + intact[stop:]
    stores["S1"].objects[KEY] = overwritten
    assert await vault.known_chunks() == kept
    stores["S2"].objects[KEY] = overwritten
    assert await vault.known_chunks() == {}


def test_each_chunk_and_the_index_begin_with_the_mark() -> None:
    builder = PackBuilder(PACK, KEYRING)
    place = builder.add(bytes(32), 1, packs.compress(b"x"))
    body = builder.finish()
    assert body[place.offset :].startswith(packs.SEALED_MARK)
    assert body[packs.index_begin(body) :].startswith(packs.SEALED_MARK)
