"""A missing value leaves a gap that the answer form knows."""

from __future__ import annotations

import pytest

from threefold_crm.erasing import erasure
from threefold_crm.exchange.ticket_values import NO_CUSTOMER
from threefold_crm.mail_in import senders
from threefold_crm.pages.employee import saved_reply_pages
from threefold_crm.pages.rendering import STATIC
from threefold_crm.readiness import text_gaps
from threefold_crm.readiness.plan.placeholders import PLACEHOLDERS


def test_empty_and_unknown_placeholders_become_gaps() -> None:
    values = {"first_name": "", "company": None, "product": " ", "name": "{company}"}
    assert text_gaps.fill("{first_name} {company} {product} {name} {firstname} {{name}}", values) == (
        "[first name] [company] [product] {company} [unknown field: firstname] [unknown field: name]"
    )


@pytest.mark.parametrize(
    ("name", "greeting"),
    [
        *((name, f"Maria: {name}") for name in ("Maria Keller", "Dr. Maria Keller", "Keller, Maria", "Maria")),
        *((name, f"[first name]: {name}") for name in ("Frau Dr. Keller", "M. Keller", "Keller, M")),
        *(
            (name, "[first name]: [name]")
            for name in ("m@example.com", "+49 30 123456", erasure.NAME, senders._UNKNOWN, NO_CUSTOMER)
        ),
        *((name, f"[first name]: {name}") for name in ("Frau von Berg", "Dr. Keller, MBA", "Keller, Frau", "Herr")),
    ],
)
def test_a_greeting_uses_only_a_real_name(name: str, greeting: str) -> None:
    assert text_gaps.fill("{first_name}: {name}", text_gaps.names_of({"full_name": name})) == greeting


def test_the_form_knows_every_placeholder() -> None:
    known = (STATIC / "gaps.js").read_text().split('NAMES = "')[1].split('"')[0].split("|")
    assert set(known) == {*PLACEHOLDERS, *saved_reply_pages._PLACEHOLDERS}
