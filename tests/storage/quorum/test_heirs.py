"""Which primaries the heirs in slot 0 bar, and how slot 0 stores them."""

from __future__ import annotations

import json

import pytest

from threefold.kernel.crypto.keys import Keyring
from threefold.kernel.lsn import Lsn
from threefold.storage.quorum.heirs import Heir, Heirs, barring_heir, with_heir
from threefold.storage.quorum.history import EarlierPart, Span, decode_start, earlier_parts, encode_start, heirs_of
from threefold.storage.quorum.log_parts import line_of
from threefold.storage.quorum.log_walk import LogState
from threefold.storage.quorum.objects import Codec, Header, ObjectKind
from threefold.storage.quorum.start import opening_of_part

A, B = Heir("a", "a", 3, ready=True, epoch=5), Heir("b", "b", 3, ready=True, epoch=6)
LAGGING = Heir("c", "c", 3, ready=False, epoch=7)
SPANS = (Span(1, 2, 3, Lsn(8), Lsn(16)),)


@pytest.mark.parametrize(
    ("heirs", "log", "started", "timeline", "lacks", "barring"),
    [
        pytest.param((A,), 3, "old", 3, False, A, id="the old primary"),
        pytest.param((A,), 3, "", 3, False, A, id="the heir in recovery"),
        pytest.param((A,), 3, "a", 4, False, None, id="the promoted heir"),
        pytest.param((A,), 3, "restarted", 4, False, None, id="the restarted heir"),
        pytest.param((A,), 3, "other", 4, True, A, id="a lagging replica that was promoted by hand"),
        pytest.param((A, B), 3, "a", 4, False, B, id="an earlier heir"),
        pytest.param((A, B), 3, "b", 4, False, None, id="the newest heir"),
        pytest.param((A, B), 3, "restarted", 4, False, B, id="either heir, restarted"),
        pytest.param((A, B), 4, "restarted", 4, False, None, id="a restart after the promotion"),
        pytest.param((A, B), 4, "old", 3, True, B, id="the old primary after the promotion"),
        pytest.param((A, B), 4, "a", 4, True, B, id="an earlier heir after the promotion"),
        pytest.param((A,), 4, "recovered", 5, True, None, id="a recovery to an earlier moment"),
        pytest.param((LAGGING,), 3, "old", 3, False, LAGGING, id="during a catch-up"),
        pytest.param((LAGGING,), 3, "c", 4, True, None, id="promoted without the stores"),
        pytest.param((A, LAGGING), 3, "old", 3, False, A, id="a killed catch-up does not end a fence"),
    ],
)
def test_barring(heirs: Heirs, log: int, started: str, timeline: int, lacks: bool, barring: Heir | None) -> None:
    assert barring_heir(heirs, log, started=started, timeline=timeline, lacks=lacks) == barring


def test_a_repeated_fence_names_its_heir_once() -> None:
    again = Heir("a", "a", 3, ready=True, epoch=9)
    assert with_heir((A, B, LAGGING), again) == (B, again)


def test_slot_0_with_heirs_has_a_shape_that_earlier_builds_reject() -> None:
    earlier = (EarlierPart(SPANS, 2, "noon", "why"),)
    payload = encode_start(SPANS, b"wal", earlier=earlier, heirs=(A, LAGGING))
    first = Codec(Keyring(bytes(32)), 7).encode(Header(ObjectKind.START, 8, 0, "00" * 16), payload)
    assert (heirs_of(first), earlier_parts(first), decode_start(payload)) == ((A, LAGGING), earlier, (SPANS, b"wal"))
    assert set(json.loads(payload[4:-3])) == {"heirs", "log"}


@pytest.mark.parametrize(("timeline", "successor", "kept"), [(4, 0, (A,)), (3, 0, ()), (4, 9, ())])
def test_a_new_part_keeps_the_heirs_only_on_a_later_timeline(timeline: int, successor: int, kept: Heirs) -> None:
    found = LogState(SPANS, 3, Lsn(16), None, (), (), heirs=(A,))
    begin = opening_of_part(found, 9, line_of(1, timeline), Lsn(0), ended="", reason="", successor=successor)
    assert begin.heirs == kept
