"""Placeholders, objectives and the starting texts of the plan."""

from __future__ import annotations

import random

import pytest

from threefold_crm.model.crm_errors import InvalidValue
from threefold_crm.model.field_validation import Writing
from threefold_crm.model.phone_numbers import dialled
from threefold_crm.readiness.plan import placeholders, starter
from threefold_crm.readiness.plan.part_types import (
    MAX_SECONDS,
    SCENARIOS,
    SCRIPTS,
    STEPS,
    read_form,
    read_seconds,
    span,
)


def test_values_stay_text() -> None:
    values = {"name": r"{company} \1", "company": "Acme", "issue": None}
    assert placeholders.fill("{name}|{company}|{issue}|{product}|{", values) == r"{company} \1|Acme||{product}|{"


@pytest.mark.parametrize(
    ("text", "names"),
    [
        ("{name} {next_update} :-{", []),
        ("{Name} {nme} {nme} { name } {}", ["Name", "nme", " name ", ""]),
        ("{{name}}", ["{name}"]),
        ("{name.__class__}", ["name.__class__"]),
    ],
)
def test_unknown_placeholders_are_found(text: str, names: list[str]) -> None:
    assert placeholders.unknown(text) == names
    assert bool(placeholders.problem(text)) == bool(names)


@pytest.mark.parametrize(
    ("text", "seconds"),
    [
        ("0", 0),
        ("No loss", 0),
        ("30s", 30),
        ("15 Min.", 900),
        ("1h30", 5400),
        ("1:30 h", 5400),
        ("1,5\u00a0hours", 5400),
        ("1 day and 2 hours", 93_600),
        ("2 weeks", 1_209_600),
    ],
)
def test_objectives_are_read(text: str, seconds: int) -> None:
    assert read_seconds(text) == seconds


@pytest.mark.parametrize("text", ["4", "soon", "-1 h", "1,000 s", "1:30", "2 months", "366 d", "1 h or 2 h"])
def test_unclear_objectives_are_refused(text: str) -> None:
    with pytest.raises(InvalidValue):
        read_seconds(text)


def test_a_shown_objective_is_read_back() -> None:
    for seconds in (0, MAX_SECONDS, *random.Random(18).sample(range(MAX_SECONDS), 200)):
        assert read_seconds(span(seconds)) == seconds


@pytest.mark.parametrize(
    ("phone", "digits"),
    [("+49 (0)30 12-34", "+49301234"), ("(030) 1234 ext. 5", "0301234"), ("mobile 0171/123, or 030 1", "0171123")],
)
def test_a_link_dials_the_first_number(phone: str, digits: str) -> None:
    assert dialled(phone) == digits


@pytest.mark.parametrize("scenario", SCENARIOS)
def test_starting_texts_pass_their_forms(scenario: str) -> None:
    for part, entries in ((STEPS, starter.steps_of(scenario)), (SCRIPTS, starter.scripts_of(scenario))):
        assert [read_form(part, entry, Writing()) for entry in entries] == entries
