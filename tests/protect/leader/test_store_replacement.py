"""Replacing a store: what must be true before the joining store is filled for the last time."""

from __future__ import annotations

from dataclasses import replace

import pytest

from tests.support.storage.joint_membership import FORMAT, JOINT, KEYRING, _JointMembership
from tests.support.storage.memory import MemoryStore
from tests.support.storage.stored_data import KEYRING as STORED
from tests.support.storage.stored_data import create_stored_data
from tests.support.storage.wrong_replies import send_wrong_formats
from threefold.kernel.clock import SystemClock
from threefold.kernel.errors import Unavailable
from threefold.protect.leader import store_replacement
from threefold.protect.leader.store_replacement import change_membership
from threefold.protect.sites.switch_journal import SwitchJournal
from threefold.protect.sites.switch_steps import StepKind, SwitchStep, encode, key_of
from threefold.storage.quorum import object_keys
from threefold.storage.quorum.announcements import encode_announcement, newest_announcement
from threefold.storage.quorum.driver import Driver
from threefold.storage.quorum.membership import INITIAL_MEMBERSHIP, Membership
from threefold.storage.stores.store import Unknown


async def test_an_incomplete_notice_is_completed_before_the_last_filling() -> None:
    joint = _JointMembership()
    joint.stores["S1"].objects[object_keys.announcement_key(1)] = encode_announcement(JOINT, KEYRING)
    assert await joint.last()
    for name in ("S1", "S2", "S4"):
        assert object_keys.announcement_key(1) in joint.stores[name].objects


@pytest.mark.parametrize("body", [None, b"damaged"])
async def test_the_last_filling_waits_until_both_remaining_stores_have_the_notice(
    body: bytes | None, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(store_replacement, "READ_TIMEOUT_S", 2.0)
    joint = _JointMembership()
    joint.stores["S1"].objects[object_keys.announcement_key(1)] = encode_announcement(JOINT, KEYRING)
    if body is None:
        joint.stores["S2"].silent = True
    else:
        joint.stores["S2"].objects[object_keys.announcement_key(1)] = body
    assert not await joint.last()
    assert joint.stores["S4"].objects == {}
    assert "S2" in joint.joining.reason


async def test_a_remaining_store_under_another_address_never_joins() -> None:
    joint = _JointMembership()
    joint.stores["S2"].objects[object_keys.FORMAT] = FORMAT.encode()
    joint.joining.target = joint.stores["S2"]
    assert not await joint.joining.ahead(lambda _epoch, _slot: True)
    assert "in use under another address" in joint.joining.reason
    assert not await joint.last()
    assert "or a copy of it" in joint.joining.reason


async def test_the_leaving_store_under_another_address_never_joins() -> None:
    joint = _JointMembership()
    joint.joining.target = joint.joining.leaving = leaving = MemoryStore("S3")
    leaving.objects[object_keys.FORMAT] = replace(FORMAT, incarnation="leaving").encode()
    assert not await joint.last()
    assert "it is S3 or a copy of it" in joint.joining.reason


async def test_a_store_that_overwrites_does_not_join_in_the_last_filling() -> None:
    class Overwriting(MemoryStore):
        async def create(self, key, body):
            self.objects.pop(key, None)
            return await super().create(key, body)

    joint = _JointMembership()
    joint.joining.target = target = Overwriting("S4")
    assert not await joint.last()
    assert joint.joining.refused
    assert object_keys.FORMAT not in target.objects


async def test_an_interrupted_last_filling_can_be_repeated() -> None:
    joint = _JointMembership()
    assert await joint.last()
    joint.joining.leaving = leaving = MemoryStore("S3")
    leaving.silent = True
    assert await joint.last()


def _step(author: str) -> tuple[str, bytes]:
    key = key_of(1, 0)
    step = SwitchStep(StepKind.ORDERED, author, "2026-11-24T20:00:00+00:00", 0.0, {"to": "cloud", "source": "office"})
    return key, encode(step, key, KEYRING, bytes(12))


@pytest.mark.parametrize("third", ["C", "A", None])
async def test_no_replacement_begins_if_the_remaining_stores_disagree_about_a_step(third: str | None) -> None:
    """Three stores can decide the step or make it void. The two remaining stores alone could never decide it."""
    joint = _JointMembership()
    for name, author in (("S1", "A"), ("S2", "B"), ("S3", third)):
        if author:
            key, body = _step(author)
            joint.stores[name].objects[key] = body
    assert not await joint.joining.ahead(lambda _epoch, _slot: True)
    assert key_of(1, 0) in joint.joining.reason
    del joint.stores["S2"].objects[key_of(1, 0)]
    assert await joint.joining.ahead(lambda _epoch, _slot: True)  # one of the two lacks the step, and receives it
    assert key_of(1, 0) not in joint.stores["S4"].objects


async def test_the_filling_waits_until_the_new_store_has_the_decided_copy_of_a_step() -> None:
    joint = _JointMembership()
    for name, author in (("S1", "loser"), ("S2", "winner"), ("S3", "winner")):
        key, joint.stores[name].objects[key] = _step(author)
    target, create, refused = joint.stores["S4"], joint.stores["S4"].create, []

    async def fails_once(name: str, body: bytes):
        if name == key and not refused:
            refused.append(name)
            return Unknown("timed out")
        return await create(name, body)

    target.create = fails_once
    assert not await joint.last()
    assert await joint.last()
    assert target.objects[key] == _step("winner")[1]


@pytest.mark.parametrize(("votes", "kept"), [(False, "winner"), (True, "loser")])
async def test_the_losing_copy_on_the_new_store_is_replaced_unless_that_store_votes(votes: bool, kept: str) -> None:
    joint = _JointMembership()
    for name, author in (("S1", "loser"), ("S2", "winner"), ("S3", "winner"), ("S4", "loser")):
        key, joint.stores[name].objects[key] = _step(author)
    if votes:
        joint.stores["S4"].objects[object_keys.FORMAT] = FORMAT.encode()
    await joint.last()
    await joint.last()
    assert joint.stores["S4"].objects[key] == _step(kept)[1]


async def test_an_undecidable_step_during_a_replacement_has_a_hint_to_abandon_it() -> None:
    joint = _JointMembership()
    staying = {name: joint.stores[name] for name in JOINT.stores}
    for name, store in staying.items():
        key, body = _step(name)
        store.objects[key] = body
    journal = SwitchJournal(staying, KEYRING, SystemClock(), primary_site="office", timeout_s=0.3, membership=JOINT)
    with pytest.raises(Unavailable) as refused:
        await journal.read()
    assert "`threefold store replace S3 --abandon`" in refused.value.hint


async def test_a_store_that_stayed_in_one_replacement_can_be_replaced_next() -> None:
    """The second replacement has other remaining stores. Both have the first notice before the second is written."""
    joint = await create_stored_data(epochs=1, snapshots=0)
    stores: dict[str, MemoryStore] = {**joint.stores, "S4": MemoryStore("S4")}
    clock = SystemClock()
    first = Membership(1, ("S1", "S2"), "S3", "S4")
    await change_membership(stores, STORED, clock, INITIAL_MEMBERSHIP, first)
    stores["S4"].objects |= stores["S1"].objects  # filled, except for the last notice
    await change_membership(stores, STORED, clock, first, first.completed())
    second = Membership(3, ("S2", "S4"), "S1", "S5")
    await change_membership(stores, STORED, clock, first.completed(), second)
    for pair in (("S2", "S4"), ("S2", "S5"), ("S4", "S5")):
        queried = {name: stores.get(name, MemoryStore(name)) for name in pair}
        assert await Driver(queried, clock).run(newest_announcement(pair, STORED), timeout_s=2) == second, pair


async def test_a_damaged_format_object_of_the_new_store_is_reported_once_with_its_remedy() -> None:
    joint, warnings = _JointMembership(), []
    assert await joint.last()
    joint.joining.report = lambda _, **facts: warnings.append(facts["reason"])
    objects = joint.stores["S4"].objects
    intact = objects[object_keys.FORMAT]
    objects[object_keys.FORMAT] = b"garbled"
    assert not await joint.last()
    assert not await joint.last()
    assert warnings == [joint.joining.reason]
    assert "invalid: run `threefold store replace S3 --abandon`" in joint.joining.reason
    objects[object_keys.FORMAT] = intact
    assert await joint.last()


@pytest.mark.parametrize("wrong", [b"garbled", replace(FORMAT, incarnation="changed").encode()])
@pytest.mark.parametrize("intact_before", range(8))
async def test_one_damaged_reply_does_not_let_a_staying_store_join(wrong: bytes, intact_before: int) -> None:
    joint = _JointMembership()
    joint.stores["S1"].objects[object_keys.FORMAT] = replace(FORMAT, incarnation="of S1").encode()
    joint.stores["S3"].objects[object_keys.FORMAT] = replace(FORMAT, incarnation="of S3").encode()
    joint.joining.target = joint.stores["S2"]
    send_wrong_formats(joint.stores["S2"], [*[None] * intact_before, wrong])
    assert not await joint.last()


@pytest.mark.parametrize(
    "replies",
    [[b"garbled"], [None, b"garbled"], [None, None, Unknown("timed out")], [b"garbled", Unknown("timed out")]],
)
async def test_a_bad_line_does_not_let_the_leaving_store_join(replies) -> None:
    joint = _JointMembership()
    for name in ("S3", "S4"):
        joint.stores[name].objects[object_keys.FORMAT] = replace(FORMAT, incarnation="leaving").encode()
    send_wrong_formats(joint.stores["S3"], replies)
    assert not await joint.last()
