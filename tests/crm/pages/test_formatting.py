"""How pages format values, the next step of a case, the menu and the site's state."""

from __future__ import annotations

from datetime import UTC, date, datetime, timedelta
from typing import Any

import pytest

from threefold_crm.model.crm_errors import InvalidValue
from threefold_crm.model.permissions import Actor, UserRole
from threefold_crm.model.record_types import QUERY_STATES, REQUEST_STATES
from threefold_crm.model.serving_site import ServingSite
from threefold_crm.model.written_numbers import read_amount
from threefold_crm.pages import formatting
from threefold_crm.pages.customer import next_step
from threefold_crm.pages.navigation import menu_of
from threefold_crm.pages.rendering import ENVIRONMENT

NOW = datetime(2026, 11, 24, 12, tzinfo=UTC)


@pytest.mark.parametrize(
    ("typed", "cents"),
    [
        ("1299.99", 129_999),
        ("1,299.99", 129_999),
        ("1.299,99", 129_999),
        ("1 299", 129_900),
        ("1'299.5", 129_950),
        ("0.05", 5),
        (",5", 50),
        ("-3", -300),
        ("0", 0),
    ],
)
def test_typed_amounts_are_parsed(typed: str, cents: int) -> None:
    assert read_amount(typed).cents == cents


@pytest.mark.parametrize("typed", ["", "abc", "1.2.3", "12,34,56", "1e5", "1.2345", "½", "12345,678", "--1"])
def test_an_invalid_amount_is_refused(typed: str) -> None:
    with pytest.raises(InvalidValue):
        read_amount(typed)


@pytest.mark.parametrize("cents", [0, 1, 99, 100, -5, 129_999, 10**12])
def test_formatted_amounts_are_parsed_back(cents: int) -> None:
    assert read_amount(formatting.amount(cents)).cents == cents


def test_money_times_and_names_are_formatted() -> None:
    assert formatting.money(129_999) == "€ 1,299.99"
    assert formatting.money(-5, "CHF") == "-CHF 0.05"
    assert formatting.money(None) == ""
    assert formatting.instant(NOW) == "2026-11-24T12:00:00Z"
    assert formatting.plain_time(date(2026, 1, 2)) == "2 Jan 2026"
    assert [formatting.initials(name) for name in ("Ada Lovelace", "ada", "", "(x) Y")] == ["AL", "A", "?", "Y"]


def case(**more: Any) -> dict[str, Any]:
    fields = dict.fromkeys(("first_responded_at", "first_response_due_at", "resolution_due_at", "satisfaction"))
    return {**fields, "status": "new", **more}


def test_deadlines_in_the_past_are_not_shown() -> None:
    soon, late = NOW + timedelta(hours=1), NOW - timedelta(hours=1)
    assert next_step(case(first_response_due_at=soon), NOW).at == soon
    assert next_step(case(first_response_due_at=late), NOW).at is None
    assert next_step(case(status="open", first_responded_at=late, resolution_due_at=late), NOW).at is None
    assert next_step(case(status="open", first_responded_at=late, resolution_due_at=soon), NOW).at == soon


def test_a_case_that_waits_for_the_customer_is_marked() -> None:
    assert next_step(case(status="waiting"), NOW).yours
    assert next_step(case(status="done"), NOW).yours
    assert not next_step(case(status="done", satisfaction=4), NOW).yours
    assert all(next_step(case(status=status), NOW).text for status in {*QUERY_STATES, *REQUEST_STATES})


def test_the_banner_appears_only_with_old_data_or_without_writes() -> None:
    assert (ServingSite("north", 7).state, ServingSite("north", 7).line) == ("live", "")
    assert ServingSite("north", 7).words == "Protection unknown · north"
    stale = ServingSite("south", 8, age_seconds=200, writable=False, deferring=True)
    assert stale.words == "Protection unknown · as of 3 min 20 s ago · south"
    assert stale.line == (
        "You see data from 3 min 20 s ago, served by south. New issues and answers are saved and entered when the "
        "system is back. Other changes are not possible."
    )
    assert (
        ServingSite("south", writable=False).line == "You can read data, served by south. Changes are not possible now."
    )


def test_each_role_has_its_own_menu_with_the_current_page_marked() -> None:
    def hrefs(role: UserRole, path: str = "/") -> dict[str, bool]:
        return {place.href: place.current for place in menu_of(Actor(role), path).items}

    assert "/queue" not in hrefs(UserRole.CUSTOMER)
    assert "/admin/people" not in hrefs(UserRole.EMPLOYEE)
    assert "/admin/people" in hrefs(UserRole.ADMINISTRATOR)
    assert [href for href, current in hrefs(UserRole.EMPLOYEE, "/records/contacts/1").items() if current] == [
        "/records/contacts"
    ]
    assert [href for href, current in hrefs(UserRole.CUSTOMER, "/products").items() if current] == ["/products"]


def test_a_link_has_only_the_address_or_the_one_number_of_its_text() -> None:
    parts = ENVIRONMENT.get_template("parts.html").module
    assert 'href="mailto:a%3Fbcc%3Db@x.example"' in parts.mail_link("a?bcc=b@x.example")
    for number, dialled in (("+49 (0)30 123456", "+4930123456"), ("(415) 555-0100", "4155550100"), ("112", "112")):
        assert f'href="tel:{dialled}"' in parts.phone_link(number)
    for text in ("030 123456 / 030 654321", "Mo-Fr 9-17: 030 123456", "1-800-FLOWERS"):
        assert "href" not in parts.phone_link(text)


def test_without_a_company_name_the_offline_page_of_employees_keeps_the_usual_header() -> None:
    def header(**context: object) -> str:
        page = ENVIRONMENT.get_template("offline.html").render(site=ServingSite(), kinds=["question"], **context)
        return page.partition('id="away-company">')[2].partition("<")[0]

    assert header(company="", for_employee=True) == "Threefold"
    assert header(company="Acme", for_employee=True) == "Acme"
    assert header(company="", for_employee=False) == ""  # the script shows the host, which customers know
