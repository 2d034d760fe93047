"""The demo of an incident notices each broken promise."""

from __future__ import annotations

from dataclasses import replace

import pytest

from threefold_crm.demo.customers import QuestionsVerdict
from threefold_crm.demo.incident_outcome import IncidentOutcome, Waits, judge_outreach

WAVES = {"a": 1, "b": 2, "c": 2}


def _judged(received):
    return judge_outreach(list(received), WAVES, willing={"a", "b", "c", "shared"}, opted_out={"no", "shared"})


def _good() -> IncidentOutcome:
    calls = {"before": "main", "during": "second", "after": "main"}
    return IncidentOutcome(calls=calls, outreach=_judged("acb"), verdict=QuestionsVerdict(9, 0, (), (), ()))


def test_a_good_day_has_no_fault() -> None:
    assert list(_good().faults()) == []
    assert _good().outreach.waves == {1: 1, 2: 2}


@pytest.mark.parametrize(
    ("received", "field", "value"),
    [
        ("ab", "missed", ("c",)),
        ("abbc", "repeated", ("b",)),
        ("bac", "in_order", False),
        (["no", *"abc"], "unwanted", ("no",)),
        (["shared", *"abc"], "unwanted", ("shared",)),
    ],
)
def test_wrong_mail_is_found(received, field, value) -> None:
    verdict = _judged(received)
    assert getattr(verdict, field) == value
    assert len(list(replace(_good(), outreach=verdict).faults())) == 1


@pytest.mark.parametrize(
    "change",
    [
        {"verdict": QuestionsVerdict(9, 0, ("Question 1",), (), ())},
        {"failed_views": 1},
        {"calls": {"before": "main", "during": "second", "after": "second"}},
    ],
)
def test_other_faults_are_found(change) -> None:
    assert len(list(replace(_good(), **change).faults())) == 1


def test_waits() -> None:
    assert Waits.of([0.3, 0.1, 2.0]) == Waits(3, 300.0, 2000.0)
    assert Waits.of([]) == Waits(0, 0.0, 0.0)
