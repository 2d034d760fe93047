"""One duration, size or count has one spelling in all messages, pages and reports."""

import pytest

from threefold.kernel.output.words import duration, exact_duration, first_line, plural, sentence, size


@pytest.mark.parametrize(
    ("seconds", "short", "exact"),
    [
        (0, "0 s", "0 s"),
        (0.004, "0.01 s", "0.004 s"),
        (0.421, "0.42 s", "0.421 s"),
        (4.63, "4.6 s", "4.6 s"),
        (12.34, "12 s", "12.3 s"),
        (59.6, "1 min", "59.6 s"),
        (200, "3 min 20 s", "3 min 20 s"),
        (3620, "1 h", "1 h 20 s"),
        (5400, "1 h 30 min", "1 h 30 min"),
        (273_690, "3 d 4 h", "3 d 4 h 1 min 30 s"),
    ],
)
def test_durations(seconds, short, exact) -> None:
    assert (duration(seconds), exact_duration(seconds)) == (short, exact)


def test_a_duration_without_days() -> None:
    assert exact_duration(1000 * 3600 + 300, days=False) == "1,000 h 5 min"


def test_sizes_are_rounded_before_their_unit_is_chosen() -> None:
    sizes = (0, 999, 2_400_000, 99_990, 999_990, 3e15)
    assert list(map(size, sizes)) == ["0 B", "999 B", "2.4 MB", "100 kB", "1.0 MB", "3000 TB"]


def test_plurals() -> None:
    assert [plural(1, "row"), plural(12_345, "row"), plural(0, "person", "people")] == [
        "1 row",
        "12,345 rows",
        "0 people",
    ]


def test_the_first_line_of_an_error_leaves_out_quoted_rows() -> None:
    assert first_line(ValueError("\nduplicate  key\nDETAIL: Key (email)=(a@example.org)")) == "duplicate key"
    assert first_line(TimeoutError()) == "TimeoutError"


def test_a_message_becomes_a_sentence() -> None:
    assert [sentence(text) for text in ("it is late", "is it?", "")] == ["It is late.", "Is it?", ""]
