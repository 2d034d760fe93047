"""How the console reads a typed moment, and how it divides the rate of change."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta

import pytest

from threefold.features.console.pages.points_page import BARS, Axis
from threefold.features.console.planned_recovery import read_target, target_text
from threefold.kernel.errors import BadInput
from threefold.recover.before.log_activity import Written

NOW = datetime(2026, 10, 26, 9, 30, tzinfo=UTC)  # the day after the clocks were set back in Berlin


@pytest.mark.parametrize(
    ("text", "target"),
    [
        ("yesterday at 14:00", "2026-10-25T13:00:00Z"),
        ("2026-10-24 14:00", "2026-10-24T12:00:00Z"),
        ("10.01.2026 00:29", "2026-01-09T23:29:00Z"),
        ("10.01.2026, 00:29:15", "2026-01-09T23:29:15Z"),  # as a German browser shows it
        ("2 hours ago", "2026-10-26T07:30:00Z"),
        ("2026-10-25 02:30 +02:00", "2026-10-25T00:30:00Z"),
        (" ", "latest"),
        ("name:--production", "name:--production"),
        ("0/16B3748", "0/16B3748"),
    ],
)
def test_a_moment_is_read_in_the_zone_of_the_viewer(text: str, target: str) -> None:
    assert target_text(read_target(text, "Europe/Berlin", NOW)) == target


@pytest.mark.parametrize(
    ("text", "zone", "cause"),
    [
        ("yesterday at 02:30", "Europe/Berlin", "ambiguous: the clocks change"),
        ("03/04/2026 10:00", "UTC", "is ambiguous"),
        ("soon", "UTC", "not a time"),
        ("yesterday at 14:00", "../x", "unknown time zone"),
    ],
)
def test_an_unclear_moment_is_refused_with_its_cause(text: str, zone: str, cause: str) -> None:
    with pytest.raises(BadInput, match=cause):
        read_target(text, zone, NOW)


def test_the_bars_have_only_the_bytes_of_the_range() -> None:
    axis, hour = Axis.of("day", (), NOW), timedelta(hours=1)
    early, inside = axis.since - hour, axis.since + hour
    bars = axis.bars([Written(early, early, 5), Written(early, inside, 800), Written(NOW, NOW, 7)])
    assert bars == [100] * 4 + [0] * (BARS - 5) + [7]
