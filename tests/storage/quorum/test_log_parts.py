"""Parts of the log: line numbers, and the earlier parts in slot 0."""

from __future__ import annotations

import json

import pytest

from tests.support.storage.memory import MemoryStore
from threefold.kernel.clock import SystemClock
from threefold.kernel.crypto.keys import Keyring
from threefold.kernel.errors import Damaged, Refused
from threefold.kernel.lsn import Lsn
from threefold.storage.quorum import object_keys
from threefold.storage.quorum.driver import Driver
from threefold.storage.quorum.history import EarlierPart, Span, decode_start, earlier_parts, encode_start, membership_of
from threefold.storage.quorum.log_parts import PART_MAX, TIMELINE_MAX, line_of, part_of, timeline_of
from threefold.storage.quorum.membership import INITIAL_MEMBERSHIP, Membership
from threefold.storage.quorum.objects import Codec, Header, LogObject, ObjectKind
from threefold.storage.quorum.read_procedure import read_part
from threefold.storage.quorum.slot_view import Scope

FIRST = EarlierPart((Span(1, 4, 1, Lsn(0), Lsn(90)), Span(2, 7, 2, Lsn(80), Lsn(200))), 3, "2026-01-02T03:04:05Z", "a")
SECOND = EarlierPart((Span(3, 0, line_of(1, 1), Lsn(50), Lsn(50)),), 9, "2026-01-03T03:04:05Z", "b")


def _start(payload: bytes) -> LogObject:
    return LogObject(Header(ObjectKind.START, 9, 0, "00" * 16), payload, b"", b"")


def test_a_line_number_combines_the_part_and_the_timeline() -> None:
    assert line_of(0, 7) == 7
    for part, timeline in ((0, 1), (1, 1), (3, 2), (PART_MAX, TIMELINE_MAX)):
        line = line_of(part, timeline)
        assert (part_of(line), timeline_of(line)) == (part, timeline)
        assert line < 2**32
    assert line_of(1, 1) > line_of(0, TIMELINE_MAX)


@pytest.mark.parametrize("wrong", [(PART_MAX + 1, 1), (0, TIMELINE_MAX + 1), (-1, 1)])
def test_parts_and_timelines_above_the_limits_are_refused(wrong: tuple[int, int]) -> None:
    with pytest.raises(Refused):
        line_of(*wrong)


def test_slot_0_contains_the_earlier_parts() -> None:
    spans = (Span(9, 3, line_of(2, 1), Lsn(16), Lsn(32)),)
    membership = Membership(2, ("S1", "S2", "S4"))
    for members in (INITIAL_MEMBERSHIP, membership):
        payload = encode_start(spans, b"wal", members, (FIRST, SECOND))
        assert decode_start(payload) == (spans, b"wal")
        assert earlier_parts(_start(payload)) == (FIRST, SECOND)
        assert membership_of(_start(payload)) == members
    assert [each.number for each in (FIRST, SECOND)] == [0, 1]
    assert (FIRST.start, FIRST.end, FIRST.timeline) == (0, 200, 2)


def test_without_earlier_parts_slot_0_has_its_first_format() -> None:
    spans = (Span(1, 4, 1, Lsn(0), Lsn(90)),)
    written = json.dumps([[1, 4, 1, 0, 90]]).encode()
    assert encode_start(spans, b"wal") == len(written).to_bytes(4, "big") + written + b"wal"
    assert earlier_parts(_start(encode_start(spans, b""))) == ()


def test_versions_without_support_for_parts_refuse_the_log() -> None:
    payload = encode_start((), b"", INITIAL_MEMBERSHIP, (FIRST,))
    shape = json.loads(payload[4:])
    assert isinstance(shape, dict)
    assert "history" not in shape  # they read the spans from this field


def test_damaged_parts_are_reported() -> None:
    payload = encode_start((), b"", INITIAL_MEMBERSHIP, (FIRST,))
    broken = payload.replace(b"[1, 4, 1, 0, 90]", b"[1, 4, 1, 0    ]")
    with pytest.raises(Damaged):
        earlier_parts(_start(broken))


async def test_a_part_is_read_even_if_the_next_one_is_lost() -> None:
    """Slot 0 of the next part was on one store only, which no longer answers."""
    codec, stores = Codec(Keyring(bytes(32)), 7), {name: MemoryStore(name) for name in ("S1", "S2", "S3")}
    first = codec.encode(Header(ObjectKind.START, 1, 0, "0a" * 16, 1, Lsn(0), Lsn(3)), encode_start((), b"wal"))
    for store in stores.values():
        store.objects |= {object_keys.epoch_key(1): b"a", object_keys.slot_key(1, 0): first.body}
    driver, scope = Driver(stores, SystemClock()), Scope(tuple(stores), codec, "0b" * 16)
    found = await driver.run(read_part(scope, 0), timeout_s=10)
    assert found is not None
    assert (found.start, found.end) == (0, 3)
    assert await driver.run(read_part(scope, 1), timeout_s=10) is None
