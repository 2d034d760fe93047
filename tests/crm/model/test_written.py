"""Amounts, dates and other values as people write them: each is read, or refused with the cause."""

from __future__ import annotations

from contextlib import suppress
from datetime import date, datetime
from zoneinfo import ZoneInfo

import pytest
from hypothesis import given, seed
from hypothesis import strategies as st

from threefold_crm.model import written_dates, written_numbers, written_values
from threefold_crm.model.crm_errors import InvalidValue

BERLIN = ZoneInfo("Europe/Berlin")
NOW = datetime(2026, 12, 18, 10, 15, tzinfo=BERLIN)  # a Friday


@pytest.mark.parametrize(
    ("text", "cents", "currency"),
    [
        *((text, 123_456, "") for text in ("1.234,56", "1,234.56", "1 234,56", "1\u202f234,56", "1\u2019234.56")),
        *((text, 1250, "") for text in ("12.5000", "12,5", "+12.50", "\u200b12.50")),
        *((text, 1250, "EUR") for text in ("12,50 €", "€12.50", "EUR 12.50", "12,50\u00a0Euro")),
        ("1'234.50", 123_450, ""),
        ("1.234.567", 123_456_700, ""),
        ("12,34,567.00", 123_456_700, ""),
        ("1234.500", 123_450, ""),
        ("0.120", 12, ""),
        (".5", 50, ""),
        ("$.50", 50, "USD"),
        ("Fr. 12.-", 1200, "CHF"),
        ("$12 CAD", 1200, "CAD"),
        ("($5.00)", -500, "USD"),
        ("5,00-", -500, ""),
    ],
)
def test_an_amount_is_read(text: str, cents: int, currency: str) -> None:
    amount = written_numbers.read_amount(text)
    assert (amount.cents, amount.currency) == (cents, currency)


@pytest.mark.parametrize(
    ("text", "cause"),
    [
        *((text, "more than two decimals") for text in ("0.125", "0,125", "1234.567", "1,234.567", "1 234,567")),
        *((text, "can mean 1234 or") for text in ("1,234", "1.234", "$1,234")),
        *((text, "like 12.50") for text in ("12k", "5 mio", "1,2,3", "12 50", "1.23,45", "10-20", ".", "€5 USD", "5%")),
        ("1.2E+5", "shortened"),
    ],
)
def test_an_unclear_amount_is_refused_with_the_cause(text: str, cause: str) -> None:
    with pytest.raises(InvalidValue, match=cause):
        written_numbers.read_amount(text)


def test_the_decimal_mark_of_a_column_decides_an_amount_with_two_meanings() -> None:
    assert written_numbers.decimal_mark(["1,234", "12.50"]) == "."
    assert written_numbers.decimal_mark(["1.234", "1.234.567"]) == ","
    assert written_numbers.decimal_mark(["1,234", "12"]) == written_numbers.decimal_mark(["1,5", "1.5"]) == ""
    assert written_numbers.read_amount("1,234", ".").cents == 123_400
    assert written_numbers.read_amount("1,230", ",").cents == 123


def test_whole_numbers() -> None:
    texts = ("250.0", "1,200", "1.200", "1 200", "1,200.00", "-3")
    assert [written_numbers.read_whole(text) for text in texts] == [250, 1200, 1200, 1200, 1200, -3]
    assert written_numbers.read_whole("250.000", ".") == 250
    for text in ("2.5", "0.125", "11-50", "1,20", "many"):
        with pytest.raises(InvalidValue, match="whole number"):
            written_numbers.read_whole(text)


def test_yes_and_no_in_common_languages() -> None:
    assert all(map(written_values.read_yes_no, ("WAHR", "Ja", "VRAI", "sí", "x", "TRUE", "Да", "DOĞRU")))
    assert not any(map(written_values.read_yes_no, ("FALSCH", "non", "não", "", "0", "FAŁSZ", "NULL")))
    with pytest.raises(InvalidValue):
        written_values.read_yes_no("maybe")


def test_countries_by_name_or_code() -> None:
    for code, names in {
        "DE": ("Germany", "deutschland", "Allemagne", "DEU", "de"),
        "US": ("USA", "U.S.A.", "United States of America"),
        "GB": ("UK", "United Kingdom"),
        "NL": ("The Netherlands",),
        "AT": ("Österreich",),
        "NA": ("NA",),
    }.items():
        assert {written_values.read_country(name) for name in names} == {code}
    with pytest.raises(InvalidValue, match="two-letter code"):
        written_values.read_country("Atlantis")


def test_a_telephone_number_is_kept_as_typed_or_refused_if_a_spreadsheet_spoilt_it() -> None:
    assert written_values.read_phone("\u202a+49 (0)30\u00a0123-45\u202c") == "+49 (0)30 123-45"
    assert written_values.read_phone("NULL") == ""
    for text in ("4.93012E+11", "4,93012E+11", "#ERROR!", "#NAME?", "#N/A", "####"):
        with pytest.raises(InvalidValue, match="spreadsheet"):
            written_values.read_phone(text)


def test_an_email_address_is_freed_from_what_surrounds_it() -> None:
    for text in ("A@b.example\u200b", "mailto:a@b.example?subject=x", '"B, A" <a@b.example>', "“a@b.example”"):
        assert written_values.read_email(text) == "a@b.example"
    for text in ("a@b.example; c@d.example", "a@b", "a b@c.example", "a@b.example(home)"):
        with pytest.raises(InvalidValue, match="email address"):
            written_values.read_email(text)


@pytest.mark.parametrize(
    ("text", "wall"),
    [
        ("tomorrow", "2026-12-19 17:00"),
        ("morgen um 9 Uhr", "2026-12-19 09:00"),
        ("tomorrow morning", "2026-12-19 09:00"),
        ("3pm tomorrow", "2026-12-19 15:00"),
        ("tomorrow 10.12", "2026-12-19 10:12"),
        *((text, "2026-12-24 17:00") for text in ("24.12.", "24.12", "24/12/2026", "12/24", "24.12.26", "24 December")),
        *((text, "2026-12-24 15:00") for text in ("Dec 24 3pm", "24.12. 15:00", "Thu 24 Dec 2026, 15:00")),
        *((text, "2026-12-24 15:00") for text in ("2026-12-24T15:00", "2026-12-24T14:00:00Z", "24.12. 14:00 UTC")),
        ("3.4.", "2027-04-03 17:00"),
        ("10.11.27", "2027-11-10 17:00"),
        ("29 Feb", "2028-02-29 17:00"),
        ("Friday 9:00", "2026-12-25 09:00"),
        ("Friday 11:00", "2026-12-18 11:00"),
        ("Monday", "2026-12-21 17:00"),
        ("in 3 days", "2026-12-21 17:00"),
        ("next week", "2026-12-25 17:00"),
        ("in 2 hours", "2026-12-18 12:15"),
        ("14.30", "2026-12-18 14:30"),
        ("14h", "2026-12-18 14:00"),
        ("9:00", "2026-12-19 09:00"),
        ("1 July 9:00", "2027-07-01 09:00"),
        ("31 Oct 2027 02:30 +01:00", "2027-10-31 02:30"),
    ],
)
def test_a_time_is_read_in_the_zone_of_the_writer(text: str, wall: str) -> None:
    assert f"{written_dates.read_time(text, NOW).astimezone(BERLIN):%Y-%m-%d %H:%M}" == wall


@pytest.mark.parametrize(
    ("text", "cause"),
    [
        ("03/04", "3 April or 4 March"),
        ("03/04/2027 9:00", "3 April or 4 March"),
        ("10.12", "a day or a time"),
        ("tomorrow at 3", "03:00 or 15:00"),
        ("31.2.", "not a day of the calendar"),
        ("Monday 24.12.", "is a Thursday"),
        ("28.3.2027 02:30", "clocks go forward"),
        ("31.10.2027 02:30", r"add \+02:00 or \+01:00"),
        ("24.12.0026", "years 1900"),
        *((text, "like tomorrow") for text in ("soon", "24", "24.12.202", "tomorrow 25:00", "Dec 24 15", "Dec 2026")),
    ],
)
def test_an_unclear_time_is_refused_with_the_cause(text: str, cause: str) -> None:
    with pytest.raises(InvalidValue, match=cause):
        written_dates.read_time(text, NOW)


def test_a_day_follows_the_known_order_and_the_direction() -> None:
    assert written_dates.day_order(["03/04/2026", "12/24/2026"]) == "mdy"
    assert written_dates.read_date("03/04/2026", order="mdy") == date(2026, 3, 4)
    assert written_dates.read_date("03/04/2026", order="dmy") == date(2026, 4, 3)
    assert written_dates.read_date("24.12.", NOW.date(), past=True) == date(2025, 12, 24)
    assert written_dates.read_date("Monday", NOW.date(), past=True) == date(2026, 12, 14)


_PIECES = "in |next |ago| |.|,|/|-|:|0|1|12|24|31|9999|2026|fri|dec|days|years|pm|h|at |utc|+|t|z|€|e|'|²".split("|")  # noqa: SIM905


@seed(17)
@given(st.lists(st.sampled_from(_PIECES), max_size=9).map("".join) | st.text(max_size=20))
def test_any_text_is_read_or_refused(text: str) -> None:
    for read in (written_numbers.read_amount, written_numbers.read_whole, written_values.read_email):
        with suppress(InvalidValue):
            read(text)
    with suppress(InvalidValue):
        written_dates.read_time(text, NOW)


def test_an_early_hour_needs_am_pm_or_a_zero() -> None:
    with pytest.raises(InvalidValue, match="03:30 or 15:30"):
        written_dates.read_time("tomorrow 3:30", NOW)
    texts = ("3:30 pm tomorrow", "at 3 pm tomorrow", "tomorrow 03:30")
    assert [written_dates.read_time(text, NOW).astimezone(BERLIN).hour for text in texts] == [15, 15, 3]


def test_a_dash_for_the_cents_shows_the_decimal_mark() -> None:
    assert written_numbers.read_amount("1.000,-").cents == 100_000


@pytest.mark.parametrize("text", ["a@b.example!", "a@b.example?", "(a@b.example"])
def test_punctuation_beside_an_address_is_refused(text: str) -> None:
    with pytest.raises(InvalidValue):
        written_values.read_email(text)
