"""Notices of a membership change, which stop the journal of switches and the intake with outdated settings."""

from __future__ import annotations

import json
from collections.abc import Generator
from dataclasses import replace
from typing import Any

import pytest

from tests.support.storage.memory import MemoryStore
from tests.system.simulation.world import World, run_immediately
from threefold.kernel.clock import SystemClock
from threefold.kernel.crypto.keys import Keyring
from threefold.kernel.errors import BadInput
from threefold.protect.sites.step_consensus import DecisionStores, Unclear, Undecided, decide, read_key
from threefold.protect.sites.switch_steps import StepKind, SwitchStep, encode, key_of
from threefold.storage.quorum import object_keys
from threefold.storage.quorum.announcements import encode_announcement, newest_announcement, put_announcement
from threefold.storage.quorum.intake import StoreIntake
from threefold.storage.quorum.membership import INITIAL_MEMBERSHIP, Membership, StoreReplacedError, encode_membership
from threefold.storage.quorum.requests import Pause, Read
from threefold.storage.quorum.store_status import Format
from threefold.storage.stores.store import Unknown

JOINT = Membership(1, ("S1", "S2"), "S3", "S4")
NEW = JOINT.completed()
OLD_THREE = ("S1", "S2", "S3")
KEYRING = Keyring(bytes(32))


def _world() -> World:
    world = World(1)
    for store in world.stores.values():
        store.put(object_keys.FORMAT, Format(1, "key", store.name).encode(), 0.0)
    return world


def test_the_newest_notice_is_found_on_any_remaining_store() -> None:
    world = _world()
    assert run_immediately(world, newest_announcement(OLD_THREE, KEYRING), OLD_THREE) == INITIAL_MEMBERSHIP
    for membership in (JOINT, NEW):
        run_immediately(world, put_announcement(membership, KEYRING), OLD_THREE)
    assert object_keys.announcement_key(1) not in world.stores["S3"].objects
    for pair in (("S1", "S3"), ("S2", "S3"), ("S1", "S2")):
        assert run_immediately(world, newest_announcement(pair, KEYRING), pair) == NEW


@pytest.mark.parametrize("pair", [("S1", "S3"), ("S2", "S3"), ("S1", "S2")])
def test_the_journal_refuses_decisions_by_two_of_the_old_stores(pair: tuple[str, ...]) -> None:
    world, key = _world(), key_of(1, 0)
    body = encode(SwitchStep(StepKind.ORDERED, "us", "", 0.0, {"to": "x", "source": ""}), key, KEYRING, bytes(12))
    for store in pair:
        world.stores[store].put(key, body, 0.0)
    decision_stores = DecisionStores(OLD_THREE, KEYRING)
    run_immediately(world, read_key(decision_stores, key), pair)
    run_immediately(world, put_announcement(JOINT, KEYRING), OLD_THREE)
    for procedure in (read_key(decision_stores, key), decide(decision_stores, key, body)):
        with pytest.raises(StoreReplacedError):
            run_immediately(world, procedure, pair)
    run_immediately(world, read_key(DecisionStores(OLD_THREE, KEYRING, generation=1), key), pair)


def _run_with_reply(world: World, procedure: Generator[Any, Any, Any], answer: bytes | Unknown) -> Any:
    """Like `run_immediately`, but S1 and S2 reply with `answer` to reads of a notice. S3 replies correctly."""
    notices, value, pauses = object_keys.MEMBERS, None, 20
    while True:
        try:
            step = procedure.send(value)
        except StopIteration as end:
            return end.value
        if isinstance(step, Pause):
            pauses -= 1
            if not pauses:
                raise TimeoutError
            value = None
            continue
        value = {}
        for index, request in enumerate(step.requests):
            replaced = isinstance(request, Read) and request.key.startswith(notices) and request.store != "S3"
            found = world.stores[request.store].perform(request, world.now, stale=False)
            value[index] = answer if replaced else found


@pytest.mark.parametrize("answer", [Unknown("503"), b"damaged"])
def test_a_store_with_an_unknown_notice_has_no_vote(answer: bytes | Unknown) -> None:
    """During a replacement, the replies of S1 and S2 are missing or damaged. S2 and S3 must not decide a step."""
    world, key = _world(), key_of(1, 0)
    body = encode(SwitchStep(StepKind.ORDERED, "us", "", 0.0, {"to": "x", "source": ""}), key, KEYRING, bytes(12))
    decision_stores = DecisionStores(OLD_THREE, KEYRING)
    run_immediately(world, put_announcement(JOINT, KEYRING), OLD_THREE)
    with pytest.raises(TimeoutError):
        _run_with_reply(world, decide(decision_stores, key, body), answer)
    assert _run_with_reply(world, read_key(decision_stores, key), answer) == Unclear((body,))


@pytest.mark.parametrize("answer", [Unknown("503"), b"damaged"])
def test_the_absence_of_a_notice_needs_two_replies(answer: bytes | Unknown) -> None:
    world = _world()
    run_immediately(world, put_announcement(JOINT, KEYRING), OLD_THREE)
    with pytest.raises(TimeoutError):
        _run_with_reply(world, newest_announcement(OLD_THREE, KEYRING), answer)
    with pytest.raises(TimeoutError):
        run_immediately(world, newest_announcement(OLD_THREE, KEYRING), ("S3",))
    assert run_immediately(world, newest_announcement(OLD_THREE, KEYRING), ("S2", "S3")) == JOINT


def test_a_forged_notice_is_ignored() -> None:
    world, key = _world(), key_of(1, 0)
    forged = [encode_announcement(JOINT, Keyring(b"x" * 32)), json.dumps(encode_membership(JOINT)).encode()]
    elsewhere = encode_announcement(replace(JOINT, generation=2), KEYRING)  # a real notice under another key
    for notice in (*forged, elsewhere):
        world.stores["S3"].objects.pop(object_keys.announcement_key(1), None)
        world.stores["S3"].put(object_keys.announcement_key(1), notice, 0.0)
        assert run_immediately(world, newest_announcement(OLD_THREE, KEYRING), OLD_THREE) == INITIAL_MEMBERSHIP
        assert run_immediately(world, read_key(DecisionStores(OLD_THREE, KEYRING), key), OLD_THREE) == Undecided()
        with pytest.raises(TimeoutError):  # but it does not prove the absence of a notice
            run_immediately(world, newest_announcement(OLD_THREE, KEYRING), ("S1", "S3"))


def test_notices_with_a_newer_key_are_reported_as_an_outdated_key_file() -> None:
    world, rotated = _world(), Keyring(bytes(32), b"x" * 32)
    run_immediately(world, put_announcement(JOINT, rotated), OLD_THREE)
    with pytest.raises(BadInput, match="continues with"):
        run_immediately(world, newest_announcement(OLD_THREE, KEYRING), OLD_THREE)
    with pytest.raises(BadInput):
        run_immediately(world, read_key(DecisionStores(OLD_THREE, KEYRING), key_of(1, 0)), OLD_THREE)
    assert run_immediately(world, newest_announcement(OLD_THREE, rotated), OLD_THREE) == JOINT


def test_a_notice_has_the_same_bytes_from_every_writer() -> None:
    assert encode_announcement(JOINT, KEYRING) == encode_announcement(JOINT, Keyring(bytes(32)))
    assert b"S4" not in encode_announcement(JOINT, KEYRING)


async def test_the_intake_refuses_two_of_the_old_stores() -> None:
    stores = {name: MemoryStore(name) for name in OLD_THREE}
    intake = StoreIntake(stores, KEYRING, SystemClock())
    await intake.put("one", b"body", lambda other: other == b"body")
    for name in JOINT.stores:
        await stores[name].create(object_keys.announcement_key(1), encode_announcement(JOINT, KEYRING))
    with pytest.raises(StoreReplacedError):
        await intake.put("two", b"body", lambda other: other == b"body")
    with pytest.raises(StoreReplacedError):
        await intake.names()
