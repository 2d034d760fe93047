"""The steps from one membership to the next, and which stores vote in each."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from tests.system.simulation.leader import CachingCodec
from tests.system.simulation.world import World, run_immediately
from threefold.kernel.errors import Damaged, Fenced, Refused
from threefold.kernel.lsn import Lsn
from threefold.storage.quorum import object_keys, start
from threefold.storage.quorum.history import Span, decode_start, encode_start, membership_of
from threefold.storage.quorum.leader_change import fence
from threefold.storage.quorum.membership import (
    INITIAL_MEMBERSHIP,
    ConfiguredStores,
    Membership,
    MembershipChangedError,
    check_step,
)
from threefold.storage.quorum.objects import Header, ObjectKind
from threefold.storage.quorum.read_procedure import read_log
from threefold.storage.quorum.requests import FanOut, Procedure
from threefold.storage.quorum.slot_view import Scope
from threefold.storage.quorum.start import EpochOpening

OLD = ConfiguredStores(("S1", "S2", "S3"))
BOTH = ConfiguredStores(("S1", "S2", "S3", "S4"), "S3", "S4")
NEW = ConfiguredStores(("S1", "S2", "S4"))
JOINT = Membership(1, ("S1", "S2"), "S3", "S4")


def test_a_replacement_has_an_intermediate_membership_of_two_stores() -> None:
    assert OLD.following(INITIAL_MEMBERSHIP) is None
    assert BOTH.following(INITIAL_MEMBERSHIP) == JOINT
    assert BOTH.following(JOINT) == Membership(2, ("S1", "S2", "S4"), "S3", "S4")
    assert BOTH.following(JOINT.completed()) is None
    assert JOINT.abandoned() == Membership(2, ("S1", "S2", "S3"), "S4", "S3")


def test_the_voters_of_each_membership() -> None:
    assert BOTH.voters(INITIAL_MEMBERSHIP) == ("S1", "S2", "S3")
    assert BOTH.voters(JOINT) == ("S1", "S2")
    assert BOTH.voters(JOINT.completed()) == ("S1", "S2", "S4")
    assert NEW.voters(JOINT.completed()) == ("S1", "S2", "S4")
    assert OLD.voters(JOINT.abandoned()) == ("S1", "S2", "S3")


@pytest.mark.parametrize(
    ("now", "message"), [(JOINT, "is being replaced by S4"), (JOINT.completed(), "was replaced by S4")]
)
def test_outdated_settings_are_refused_with_a_hint(now: Membership, message: str) -> None:
    with pytest.raises(Refused, match=f"S3 {message}") as refused:
        OLD.voters(now)
    assert "S4" in refused.value.hint


def test_only_one_replacement_is_possible_at_a_time() -> None:
    with pytest.raises(Refused, match="only one replacement"):
        ConfiguredStores(("S1", "S2", "S3", "S4", "S5"), "S2", "S5").following(JOINT)


@pytest.mark.parametrize(
    ("voters", "before", "after"),
    [
        (("S1", "S3"), INITIAL_MEMBERSHIP, JOINT),  # not the two remaining stores
        (("S1", "S2", "S3"), INITIAL_MEMBERSHIP, JOINT),
        (("S1", "S2"), INITIAL_MEMBERSHIP, JOINT.completed()),  # without the intermediate membership
        (("S1", "S4"), JOINT, JOINT.completed()),
        (("S1", "S2", "S4"), JOINT, JOINT.completed()),
        (("S1", "S2"), JOINT, Membership(2, ("S1", "S4", "S5"))),
        (("S1", "S2"), JOINT, Membership(3, ("S1", "S2", "S4"))),
        (("S1", "S2"), Membership(2, ("S1", "S4", "S5")), Membership(3, ("S1", "S2"), "S4", "S6")),
    ],
)
def test_other_membership_changes_are_refused(voters: tuple[str, ...], before: Membership, after: Membership) -> None:
    check_step(("S1", "S2"), INITIAL_MEMBERSHIP, JOINT)
    check_step(("S1", "S2"), JOINT, JOINT.completed())
    check_step(("S1", "S2"), JOINT, JOINT.abandoned())
    with pytest.raises(ValueError, match="cannot change the membership"):
        check_step(voters, before, after)


def test_without_a_replacement_the_log_contains_no_membership() -> None:
    spans = (Span(1, 4, 1, Lsn(0), Lsn(9)),)
    assert b"membership" not in encode_start(spans, b"wal")
    assert decode_start(encode_start(spans, b"wal")) == (spans, b"wal")
    assert decode_start(encode_start(spans, b"wal", JOINT)) == (spans, b"wal")


def test_the_membership_is_encoded_and_decoded() -> None:
    codec = CachingCodec()
    for membership in (INITIAL_MEMBERSHIP, JOINT, JOINT.completed()):
        header = Header(ObjectKind.START, 1, 0, "00" * 16, 1, Lsn(0), Lsn(0))
        assert membership_of(codec.encode(header, encode_start((), b"", membership))) == membership
    bad = codec.encode(Header(ObjectKind.START, 1, 0, "00" * 16), encode_start((), b"", Membership(1, ("S1",))))
    with pytest.raises(Damaged):
        membership_of(bad)


def test_a_membership_change_is_written_to_the_remaining_stores_only() -> None:
    world = World(1)
    scope = Scope(("S1", "S2"), CachingCodec(), "01" * 16, segment_bytes=64)
    run_immediately(world, start.start(scope, 1, EpochOpening((), 1, Lsn(0), b"", JOINT)), ("S1", "S2", "S3"))
    assert [object_keys.slot_key(1, 0) in store.objects for store in world.stores.values()] == [True, True, False]


def _run_with_slow_s2(world: World, procedure: Procedure[Any]) -> Any:
    """S2 answers only if the answers of the other stores are not enough."""
    answers = None
    for _ in range(200):
        try:
            step = procedure.send(answers)
        except StopIteration as end:
            return end.value
        answers, requests = {}, step.requests if isinstance(step, FanOut) else ()
        for place, request in sorted(enumerate(requests), key=lambda each: each[1].store == "S2"):
            if request.store != "S2" or not (step.enough and step.enough(answers)):
                answers[place] = world.stores[request.store].perform(request, 0.0, stale=False)
    raise TimeoutError


def _half_ended_replacement(after: Membership) -> tuple[World, Scope]:
    """Epoch 1 is joint. Slot 0 of epoch 2 has ``after`` and is on S2 only; S1 has a seal there (seed 105034)."""
    world, joint = World(1), Scope(JOINT.stores, CachingCodec(), "01" * 16, segment_bytes=64, membership=JOINT)
    world.add("S4")
    epoch, _ = run_immediately(world, fence(joint), JOINT.stores)
    run_immediately(world, start.start(joint, epoch, EpochOpening((), 1, Lsn(0), b"wal", JOINT)), JOINT.stores)
    epoch, found = run_immediately(world, fence(joint), JOINT.stores)
    seal = joint.codec.encode(Header(ObjectKind.SEAL, epoch, 0, "02" * 16))
    world.stores["S1"].put(object_keys.slot_key(epoch, 0), seal.body, 0.0)
    begin = replace(start.opening(found, 1, found.end), membership=after)
    with pytest.raises(Fenced):
        run_immediately(world, start.start(joint, epoch, begin), JOINT.stores)
    with pytest.raises(MembershipChangedError, match="membership 2"):
        run_immediately(world, read_log(joint), JOINT.stores)
    return world, replace(joint, stores=after.stores, writer="03" * 16, membership=after)


@pytest.mark.parametrize("after", [JOINT.completed(), JOINT.abandoned()])
def test_the_end_of_a_replacement_is_found_on_the_slowest_store(after: Membership) -> None:
    world, scope = _half_ended_replacement(after)
    read = _run_with_slow_s2(world, read_log(scope))
    _, taken = _run_with_slow_s2(world, fence(scope))
    assert (read.membership, read.end) == (taken.membership, taken.end) == (after, 3)


def test_the_end_of_a_replacement_is_not_assumed_without_its_slot_0() -> None:
    """The log has completed the replacement, and this process assumes that it was abandoned."""
    world, scope = _half_ended_replacement(JOINT.completed())
    for stores, generation in [(("S1", "S3"), 1), (("S1", "S2", "S3"), 2)]:
        with pytest.raises(MembershipChangedError, match=f"membership {generation}"):
            _run_with_slow_s2(world, read_log(replace(scope, stores=stores, membership=JOINT.abandoned())))
