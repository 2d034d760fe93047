"""Filling and replacing a store with the application's files."""

from __future__ import annotations

import pytest

from tests.support.storage.file_history import NAME, FileHistory, SilentStore
from tests.support.storage.joint_membership import JOINT
from tests.support.storage.memory import MemoryStore
from tests.support.storage.stored_data import CLOCK, KEYRING, LOG
from threefold.kernel.errors import Fenced
from threefold.protect.leader.fill import FillResult, fill
from threefold.protect.leader.store_replacement import JoiningStore
from threefold.storage.files.compaction import compact
from threefold.storage.files.set_keys import slot_key
from threefold.storage.files.set_objects import JournalEntry, encode_entry, encode_marker
from threefold.storage.quorum.objects import Codec
from threefold.storage.quorum.store_status import Format
from threefold.storage.stores.store import ObjectStore

pytestmark = pytest.mark.usefixtures("virtual_time")
SLOT = slot_key(NAME, 1, 900)
SEAL, ENTRY = encode_marker(SLOT, KEYRING, bytes(12)), encode_entry(JournalEntry(), b"", SLOT, KEYRING, bytes(12))


async def _fill(target: ObjectStore, *sources: ObjectStore) -> FillResult:
    return await fill(target, sources, KEYRING, Codec(KEYRING, LOG), lambda *_: True)


def _joining(here: FileHistory, target: MemoryStore) -> JoiningStore:
    *staying, leaving = here.stores.values()
    log, codec = Format(LOG, KEYRING.key_id, "first"), Codec(KEYRING, LOG)
    return JoiningStore("S4", target, staying, leaving, JOINT, log, KEYRING, codec, CLOCK, lambda *_, **__: None)


async def test_a_store_gets_the_copies_that_the_agent_has_left_out() -> None:
    here = FileHistory()
    await here.start_agent(here.set_on("S1", "S2"))
    await here.days(2)
    await compact(here.set_on("S1", "S2"))
    await here.start_agent(here.set_on("S1", "S2"))
    assert (await _fill(here.stores["S3"], here.stores["S1"], here.stores["S2"])).complete
    assert here.file_keys(on="S3") == here.file_keys()
    await here.check()


@pytest.mark.parametrize(
    ("other", "copied"), [(ENTRY, ENTRY), (SEAL, SEAL), (b"", SEAL), (ENTRY[:-1], None), (None, None)], ids=range(5)
)
async def test_a_seal_is_copied_only_if_it_can_hide_no_entry(other: bytes | None, copied: bytes | None) -> None:
    first, second, target = MemoryStore("S1"), (SilentStore if other is None else MemoryStore)("S2"), MemoryStore("S3")
    first.objects[SLOT] = SEAL
    second.objects |= {SLOT: other} if other else {}
    done = await _fill(target, first, second)
    assert target.objects.get(SLOT) == copied
    assert (done.complete and not done.damaged) == (copied is not None)


async def test_a_joining_store_gets_no_single_seal_early() -> None:
    here, target = await FileHistory().days(1), MemoryStore("S4")
    here.data.stores["S1"].objects[SLOT] = SEAL
    assert await _joining(here, target).ahead(lambda *_: True)
    assert here.file_keys() == sorted({SLOT, *(key for key in target.objects if key.startswith("files/"))})
    assert SLOT not in target.objects


@pytest.mark.parametrize("staying", ["S1", "S2"])
async def test_an_agent_with_the_old_stores_confirms_nothing_after_the_last_pass(staying: str) -> None:
    here, target = await FileHistory().days(1), MemoryStore("S4")
    joining = _joining(here, target)
    assert await joining.ahead(lambda *_: True)
    await here.start_agent(here.set_on(staying, "S3"))
    for in_pack in (True, False) * 6:
        await here.change(in_pack=in_pack)

    async def last_pass() -> None:
        assert await joining.last(lambda *_: True), joining.reason

    with pytest.raises(Fenced):
        await here.change(in_pack=True, meanwhile=last_pass())
    here.stores = {"S1": here.stores["S1"], "S2": here.stores["S2"], "S4": target}
    await here.check()
    await here.start_agent(here.set_on())
    await here.change()
    await here.check()
