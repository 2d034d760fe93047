"""Durations that administrators type for service levels."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from threefold.kernel.output.words import exact_duration
from threefold_crm.pages.typed_durations import MAX_MINUTES, minutes_of


@given(st.integers(1, MAX_MINUTES))
def test_formatted_durations_are_parsed_back(minutes: int) -> None:
    assert minutes_of(exact_duration(60 * minutes)) == minutes


@pytest.mark.parametrize(
    ("typed", "minutes"),
    [
        ("30 min", 30),
        ("30", 30),
        ("4h", 240),
        (" 1 D, 4 hours ", 1_680),
        ("2 days", 2_880),
        ("90 m", 90),
        ("1.5 h", 90),
        ("1,5 h", 90),
        ("1h30", 90),
        ("1 hour 1 minute", 61),
        ("\u0664 h", 240),
    ],
)
def test_common_durations_are_parsed(typed: str, minutes: int) -> None:
    assert minutes_of(typed) == minutes


@pytest.mark.parametrize(
    "typed", ["", "soon", "0", "-4 h", "1 d 12", "1 000", "0.01 h", "4 hh", "4 s", "366 d", "h", "9" * 40]
)
def test_invalid_durations_are_refused(typed: str) -> None:
    assert minutes_of(typed) is None
