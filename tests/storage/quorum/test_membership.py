"""The steps from one membership to the next, and which stores vote in each."""

from __future__ import annotations

import pytest

from tests.system.simulation.leader import CachingCodec
from tests.system.simulation.world import World, run_immediately
from threefold.kernel.errors import Damaged, Refused
from threefold.kernel.lsn import Lsn
from threefold.storage.quorum import object_keys, start
from threefold.storage.quorum.history import Span, decode_start, encode_start, membership_of
from threefold.storage.quorum.membership import INITIAL_MEMBERSHIP, ConfiguredStores, Membership, check_step
from threefold.storage.quorum.objects import Header, ObjectKind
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
