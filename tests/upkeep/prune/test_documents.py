"""Stored documents in scrub, repair, filling, the replacement of a store, prune, retention locks and eject."""

from __future__ import annotations

from collections.abc import Mapping
from datetime import timedelta
from pathlib import Path

import pytest

from tests.support.storage.documents import KEY, FailingStore, stored_form
from tests.support.storage.joint_membership import JOINT
from tests.support.storage.locked_system import LockedSystem
from tests.support.storage.memory import MemoryStore
from tests.support.storage.scrubbing import DAMAGES, damage, scrub
from tests.support.storage.stored_data import (
    CLOCK,
    KEYRING,
    LOG,
    NAMES,
    StoredData,
    create_stored_data,
    initialize_stores,
)
from threefold.kernel.output.progress import NoProgress
from threefold.protect.leader.fill import fill
from threefold.protect.leader.store_replacement import JoiningStore
from threefold.recover.eject.store_export import export_documents
from threefold.storage.quorum.documents import StoredDocuments, open_document
from threefold.storage.quorum.objects import Codec
from threefold.storage.quorum.store_status import Format
from threefold.upkeep.scrub.scrub_record import ScrubRecord, read_record, write_record


async def with_copies(*bodies: bytes | None) -> StoredData:
    """A short log, and on each store a copy of `KEY` with its own nonce."""
    here = await create_stored_data(1, each=900, snapshots=0)
    for name, body in zip(NAMES, bodies, strict=True):
        if body is not None:
            here.stores[name].objects[KEY] = await stored_form(body)
    return here


def bodies(stores: Mapping[str, MemoryStore]) -> list[bytes | None]:
    return [open_document(KEY, KEYRING, each.objects[KEY]) if KEY in each.objects else None for each in stores.values()]


def switch_off(here: StoredData, name: str) -> None:
    failing = FailingStore(name)
    failing.objects, failing.down = here.stores[name].objects, True
    here.stores[name] = failing


@pytest.mark.parametrize("how", sorted(DAMAGES))
@pytest.mark.parametrize("damaged", [("S2",), ("S1", "S3")])
async def test_a_scrub_finds_damaged_copies_and_repairs_what_is_safe(how: str, damaged: tuple[str, ...]) -> None:
    here = await with_copies(b"1", b"1", b"1")
    for name in damaged:
        damage(here.stores[name], KEY, how)
    report = await scrub(here)
    assert {(each.store, each.key) for each in report.findings} == {(name, KEY) for name in damaged}
    if len(damaged) == 1 or how == "removed":
        assert (report.unmended, bodies(here.stores)) == ([], [b"1"] * 3)
    assert not report.lost


async def test_a_repair_restores_the_documents_of_one_store() -> None:
    here = await with_copies(b"1", None, b"1")
    await scrub(here, only="S2")
    assert bodies(here.stores) == [b"1"] * 3


async def test_a_document_without_an_intact_copy_is_lost_and_is_not_deleted() -> None:
    here = await with_copies(b"1", b"1", None)
    for name in ("S1", "S2"):
        damage(here.stores[name], KEY, "last byte")
    assert (await scrub(here)).lost == [KEY]
    assert KEY in here.stores["S1"].objects


@pytest.mark.parametrize("pair", [(b"A", b"B"), (b"B", b"A")])
async def test_scrub_and_filling_choose_the_body_that_readers_choose(pair: tuple[bytes, bytes]) -> None:
    scrubbed, filled = await with_copies(*pair, None), await with_copies(*pair, None)
    chosen = await StoredDocuments(scrubbed.stores, KEYRING, CLOCK, "drills").read("a")
    await scrub(scrubbed)
    *sources, target = filled.stores.values()
    await fill(target, sources, KEYRING, Codec(KEYRING, LOG), lambda *_: True)
    assert bodies(scrubbed.stores) == bodies(filled.stores) == [*pair, chosen]


async def test_a_single_copy_is_not_spread_while_a_store_may_hold_another() -> None:
    here = await with_copies(b"lost", b"won", None)
    switch_off(here, "S2")
    await scrub(here)
    *sources, target = here.stores.values()
    assert not (await fill(target, sources, KEYRING, Codec(KEYRING, LOG), lambda *_: True)).complete
    assert bodies(here.stores) == [b"lost", b"won", None]


async def test_a_scrub_resumes_among_the_documents() -> None:
    here = await with_copies(b"1", b"1", None)
    await StoredDocuments(here.stores, KEYRING, CLOCK, "drills").put("b", b"2")
    del here.stores["S3"].objects["documents/drills/b"]
    await write_record(here.stores, ScrubRecord(run="interrupted", prefix="", after=KEY), KEYRING, CLOCK)
    assert [each.key for each in (await scrub(here)).findings] == ["documents/drills/b"]


async def test_the_cursor_of_an_interrupted_scrub_names_no_prefix_that_earlier_versions_lack(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    here = await with_copies(b"1", b"1", None)

    def interrupt(_: object, text: str) -> None:
        if KEY in text:
            raise InterruptedError

    monkeypatch.setattr(NoProgress, "note", interrupt)
    with pytest.raises(InterruptedError):
        await scrub(here)
    record = await read_record(here.stores, KEYRING)
    assert (record.prefix, record.finished) == ("", False)


def joining(here: StoredData, target: MemoryStore) -> JoiningStore:
    *staying, leaving = here.stores.values()
    log = Format(LOG, KEYRING.key_id, "first")
    return JoiningStore(
        "S4", target, staying, leaving, JOINT, log, KEYRING, Codec(KEYRING, LOG), CLOCK, lambda *_, **__: None
    )


@pytest.mark.parametrize(
    ("copies", "early", "finally_"),
    [
        ((b"1", b"1", None), b"1", b"1"),
        ((None, b"1", b"1"), b"1", b"1"),
        ((None, b"1", None), None, b"1"),
        ((b"A", b"B", b"B"), b"B", b"B"),
        ((b"A", b"B", b"A"), b"A", b"A"),
    ],
)
async def test_a_joining_store_gets_settled_documents_early_and_the_others_last(
    copies: tuple[bytes | None, ...], early: bytes | None, finally_: bytes
) -> None:
    here, target = await with_copies(*copies), MemoryStore("S4")
    store = joining(here, target)
    assert await store.ahead(lambda *_: True), store.reason
    assert bodies({"S4": target}) == [early]
    target.objects.pop(KEY, None)  # as if the document had been written after the first pass
    assert await store.last(lambda *_: True)
    assert bodies({"S4": target}) == [finally_]


async def test_a_damaged_document_does_not_stop_a_replacement() -> None:
    here, target = await with_copies(b"1", b"1", None), MemoryStore("S4")
    for name in ("S1", "S2"):
        damage(here.stores[name], KEY, "cut")
    store = joining(here, target)
    assert await store.ahead(lambda *_: True), store.reason
    assert await store.last(lambda *_: True)
    assert KEY not in target.objects


async def test_documents_stay_locked_unless_their_writer_removes_them_and_prune_keeps_all() -> None:
    system = LockedSystem(timedelta(days=4))
    await initialize_stores(system.data.stores)
    needed = {"drills/reports/1", "calls/1.ended", "plans/plan-1", "plans/current-2", "plans/link-2"}
    temporary = {"plans/current-1", "plans/link-1", "incidents/entry-1"}
    for kind, _, name in (each.partition("/") for each in needed | temporary):
        documents = StoredDocuments(system.stores, KEYRING, system.clock, kind)
        await documents.put(name, b"1")
        assert not await documents.remove(name)
    for day in range(8):
        await system.day(day)
        await system.renew()
        await system.prune()
    for store in system.data.stores.values():
        assert {f"documents/{each}" for each in needed | temporary} <= store.objects.keys()
        await store.delete([key for key in store.objects if key.startswith("documents/")])
        assert {key.partition("/")[2] for key in store.objects if key.startswith("documents/")} == needed


async def test_eject_writes_plain_files_and_names_what_it_skips(tmp_path: Path) -> None:
    here = StoredData()
    documents, store = StoredDocuments(here.stores, KEYRING, CLOCK, "drills"), here.stores["S2"]
    await documents.put("reports/1", b"\x00\xff")
    await documents.put("a", b"1")
    damage(store, KEY, "cut")
    store.objects["documents/drills/../../../outside"] = b"not ours"
    for _ in range(2):
        exported, skipped = await export_documents(store, KEYRING, tmp_path / "out", NoProgress())
        assert (exported, list(skipped)) == (1, [KEY])
    (file,) = (path for path in tmp_path.rglob("*") if path.is_file())
    assert (file, file.read_bytes()) == (tmp_path / "out/documents/drills/reports/1", b"\x00\xff")
