"""Times that users type: common formats are accepted, ambiguous ones are refused with an example."""

from __future__ import annotations

from datetime import UTC, datetime, time, timedelta, timezone

import pytest

from threefold.cli.records.run_question import local_moment
from threefold.cli.shared import terminal_format
from threefold.kernel.errors import BadInput
from threefold.kernel.parsing.time_text import iso, read_clock, read_moment, read_time_of_day
from threefold.recover.plan.targets import RestorePoint, parse_target

T = datetime(2026, 12, 18, 10, 15, tzinfo=UTC)


@pytest.mark.parametrize(
    "text",
    [
        "2026-12-18T10:15:00Z",
        "2026-12-18t10:15z",
        "2026-12-18 10:15:00+00:00",
        "2026-12-18 10:15:00.000000+00",  # psql
        "2026-12-18 10:15:00.000 UTC",  # PostgreSQL's log, `threefold list`
        "2026-12-18 11:15:00.000 CET",
        "2026-12-18 11:15 Europe/Berlin",
        "2026-12-18 11:15:00 europe/berlin",
        "2026-12-18 05:15 EST",
        "2026-12-18 15:45 UTC+5:30",
        "2026-12-18T11:15:00+01:00[Europe/Berlin]",
        "20261218101500Z",
        "20261218T101500Z",
        "202612181015Z",
        "20261218T111500+0100",
        "2026-12-18T10:15:00,000Z",
        "2026-12-18 10.15Z",
        "2026-12-18 11.15+01:00",
        "2026/12/18 10:15Z",
        "18/12/2026 10:15 UTC",
        "12/18/2026 10:15 AM UTC",
        "18.12.2026, 10:15 GMT",
        "18.12.2026 11:15:00 CET",  # DateStyle German
        "Fri Dec 18 10:15:00 2026 UTC",  # DateStyle Postgres
        "Fri Dec 18 10:15:00 UTC 2026",  # date(1)
        "Fri Dec 18 10:15:00 AM UTC 2026",
        "Fri, 18 Dec 2026 10:15:00 +0000",
        "Fri Dec 18 2026 11:15:00 GMT+0100 (Central European Standard Time)",
        "18 Dec 2026, 10:15 UTC",  # the CRM's pages
        "December 18th, 2026 at 10:15 a.m. UTC",
        "Dec 18, 2026, 5:15\u202fAM \u22125",
        "\ufeff\u201c2026-12-18\u00a010:15\u00a0UTC\u201d",
        "2026\u201312\u201318 10:15Z",
        "18. Dezember 2026 um 11:15 Uhr MEZ",
        "2026-12-18T10-15-00Z",  # a file name
        "[18/Dec/2026:10:15:00 +0000]",  # a web server's log
        "2026-12-18 11:15:00 +0100 CET",  # Go
        "2026-12-18 10:15h (UTC).",
        "2026-W51-5T10:15Z",
    ],
)
def test_common_formats_are_accepted(text: str) -> None:
    assert read_moment(text) == T


@pytest.mark.parametrize(
    ("text", "at"),
    [
        ("20261218113000Z", "2026-12-18T11:30:00Z"),
        ("2026-12-18 12:15 AM UTC", "2026-12-18T00:15:00Z"),
        ("2026-12-18 12:15pm UTC", "2026-12-18T12:15:00Z"),
        ("2026-12-18T24:00:00Z", "2026-12-19T00:00:00Z"),
        ("2026-12-18T10:15:00.123456789Z", "2026-12-18T10:15:00.123456Z"),
        ("20261218101500Z", "2026-12-18T10:15:00Z"),
        ("2026-12-18 10.15+01:00", "2026-12-18T09:15:00Z"),
        ("18. März 2026 10:15Z", "2026-03-18T10:15:00Z"),
        ("18 Sept 2026 10:15Z", "2026-09-18T10:15:00Z"),
        ("2026-12-18T10-05:00", "2026-12-18T15:00:00Z"),
        ("2026-12-18T10Z", "2026-12-18T10:00:00Z"),
        ("2026-10-25 02:30 CEST", "2026-10-25T00:30:00Z"),
        ("2026-10-25 02:30 CET", "2026-10-25T01:30:00Z"),
    ],
)
def test_unusual_times_are_read_exactly(text: str, at: str) -> None:
    assert iso(read_moment(text)) == at
    assert iso(read_moment(at)) == at


@pytest.mark.parametrize(
    ("text", "why", "example"),
    [
        ("18/12/2026 10:15", "has no zone", "2026-12-18T10:15:00Z"),
        ("2026-12-18T10:15:00", "has no zone", "2026-12-18T10:15:00+01:00"),
        ("03/04/2026 10:15Z", "is ambiguous", "2026-03-04T10:15:00Z or 2026-04-03T10:15:00Z"),
        ("03-04-2026 10:15Z", "is ambiguous", "2026-04-03T10:15:00Z"),
        ("2026-12-18 10:15 CST", "is ambiguous", "2026-12-18T10:15:00-06:00"),
        ("2026-07-01 10:15 EST", "is ambiguous", "2026-07-01T10:15:00-04:00"),
        ("2026-10-25 02:30 Europe/Berlin", "is ambiguous", "2026-10-25T02:30:00+02:00"),
        ("2026-12-18 10:15 Mars/Base", "unknown time zone", "2026-12-18T10:15:00Z"),
        ("2026-12-18 10:15.30Z", "not a time", "2026-11-22T10:15:00Z"),
        ("2026-12-18 25:15Z", "invalid time of day", ""),
        ("2026-12-18 13:15 PM UTC", "invalid hour 13", ""),
        ("2026-02-30 10:15Z", "invalid date", ""),
        ("2026-12-18", "not a time", ""),
        ("18/12/26 10:15Z", "no year of four digits", "2026-11-22T10:15:00Z"),
        ("2026-12-18T10-15", "is ambiguous", "with a colon"),
        ("Mon, 18 Dec 2026 10:15:00 GMT", "2026-12-18 is a Friday", "omit the weekday"),
        ("18 marraskuuta 2026 10:15Z", "not a time", ""),  # November in Finnish
        ("2026-W60-5T10:15Z", "invalid date", ""),
        ("9999-12-31T23:59-05:00", "out of range", ""),
        ("0001-01-01T00:00+05:00", "out of range", ""),
        ("yesterday", "not a time", ""),
        ("", "not a time", ""),
    ],
)
def test_ambiguous_or_invalid_times_are_refused_with_an_example(text: str, why: str, example: str) -> None:
    with pytest.raises(BadInput, match=why) as refused:
        read_moment(text)
    assert example in refused.value.hint


def test_a_time_of_day_means_its_next_occurrence() -> None:
    assert read_time_of_day("22:00", T) == T.replace(hour=22, minute=0)
    assert read_time_of_day("10.15", T) == T + timedelta(days=1)
    assert read_time_of_day("10:30 pm", T) == T.replace(hour=22, minute=30)
    assert read_time_of_day("11:30 +01:00", T) == T.replace(minute=30)
    assert read_time_of_day("2026-12-18 22:00", T) is None
    assert read_time_of_day("soon", T) is None
    with pytest.raises(BadInput, match="invalid time of day"):
        read_time_of_day("25:00", T)


def test_the_default_zone_applies_only_to_times_without_a_zone() -> None:
    assert read_moment("2026-12-18 10:15", default_zone=UTC) == T
    assert read_moment("2026-12-18 10:15 +01:00", default_zone=UTC) == T.replace(tzinfo=timezone(timedelta(hours=1)))
    assert read_moment("2026-12-18", default_zone=UTC) == T.replace(hour=0, minute=0)


def test_clock_times_have_hours_and_minutes() -> None:
    assert [read_clock(text) for text in ("09:30", "9.30", "0930", "9:30 am")] == [time(9, 30)] * 4
    for wrong in ("9", "soon", "09:30Z", "25:00"):
        with pytest.raises(BadInput):
            read_clock(wrong)


def test_printed_times_are_rounded_up() -> None:
    at = T.replace(microsecond=1)
    assert read_moment(terminal_format.moment(at)) == T + timedelta(seconds=1)
    assert read_moment(terminal_format.moment(T)) == T


@pytest.mark.parametrize(
    ("text", "why"),
    [
        ("18.12", "a time of day or a date"),
        ("18.12.", "a time of day or a date"),
        ("18.12.26", "no year of four digits"),
        ("1h30", "a time of day or a duration"),
        ("10:15 18.12.2026", "follows the time"),
    ],
)
def test_a_date_or_a_duration_is_not_taken_for_a_time_of_day(text: str, why: str) -> None:
    with pytest.raises(BadInput, match=why):
        read_time_of_day(text, T)


@pytest.mark.parametrize("text", ["22:10", "22.10 UTC", "22.10 Uhr", "10.10 pm"])
def test_a_zone_or_a_suffix_makes_a_time_of_day_unambiguous(text: str) -> None:
    assert read_time_of_day(text, T) == T.replace(hour=22, minute=10)


def test_a_local_time_that_occurs_twice_needs_its_offset(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("TZ", "Europe/Berlin")
    with pytest.raises(BadInput, match="the clocks change") as refused:
        local_moment("2026-10-25 02:30")
    assert "2026-10-25T02:30:00+01:00 or 2026-10-25T02:30:00+02:00" in refused.value.hint
    assert iso(local_moment("2026-10-25 02:30+01:00")) == "2026-10-25T01:30:00Z"
    assert iso(local_moment("2026-10-25 03:30")) == "2026-10-25T02:30:00Z"


def test_an_incomplete_recovery_time_names_the_missing_part() -> None:
    with pytest.raises(BadInput, match="a date without a time of day"):
        parse_target("18.12.2026")
    with pytest.raises(BadInput, match="a time of day without a date"):
        parse_target("10:15 UTC")
    assert parse_target("\ufeffName:Before") == RestorePoint("Before")
