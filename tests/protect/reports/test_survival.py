"""The judgement of what the stores keep against the site's own keys."""

from __future__ import annotations

from datetime import timedelta

import pytest

from threefold.protect.applications.acceptance import accepts
from threefold.protect.reports.survival import Survival, reductions, with_answers
from threefold.storage.stores.keeping import Keeping


def answer(store: str, given: object) -> Keeping:
    """``given`` is a number of days, "held", "silent", or the value of ``keeps``."""
    if given == "silent":
        return Keeping(store=store, keeps=None, answered=False)
    if given == "held":
        return Keeping(store=store, keeps=True, expires=False)
    if given is None or isinstance(given, bool):
        return Keeping(store=store, keeps=given)
    return Keeping(store=store, keeps=True, period=timedelta(days=given), expires=True)


def after(*probes: tuple) -> Survival:
    kept = ()
    for probe in probes:
        kept = with_answers(kept, [answer(f"S{number}", each) for number, each in enumerate(probe, 1)])
    return Survival(kept)


@pytest.mark.parametrize(
    ("probe", "survives", "ending"),
    [
        ((14, 14, 14), True, "S1, S2 and S3 keep what this site's keys delete, for 14 days."),
        ((30, 7, 14), True, "for 14 days. If one of them is lost too, that holds for 7 days."),
        ((14, 14, True), True, "for 14 days. If one of them is lost too, that holds for an unknown time."),
        ((14, 30, False), True, "for 14 days. After an attack, a recovery needs both."),
        (("held", "held", None), True, "without a time limit. After an attack, a recovery needs both."),
        ((14, True, False), True, "for an unknown time. After an attack, a recovery needs both."),
        ((False, False, 14), False, "can delete the other copies, and one store may lack the last changes."),
        ((False, False, None), False, "(unknown: S3). An attacker on this server can delete every copy."),
        ((False, None, "silent"), None, "An attacker on this server may be able to delete every copy."),
    ],
)
def test_two_stores_decide_and_the_second_longest_period_counts(probe: tuple, survives: object, ending: str) -> None:
    found = after(probe)
    assert found.survives is survives
    assert found.text.endswith(ending)
    assert found.finding().is_fault == (not survives)
    assert found.record()["survives_a_lost_store"] is (survives and all(probe))


def test_a_silent_store_keeps_its_last_answer() -> None:
    assert after((14, 14, False), ("silent", "silent", "silent")) == after((14, 14, False))


def test_locks_limit_what_an_attacker_can_delete() -> None:
    assert "all that no lock protects" in Survival(after((False, False, False)).stores, has_locks=True).text


@pytest.mark.parametrize(
    ("answers", "warns"),
    [
        ((14, False), True),
        ((True, False), True),
        ((14, 7), True),
        ((14, 7, "silent", 7), True),
        ((14, 7, 14), False),
        ((14, "held", 14), False),
        ((14, None), False),
        ((False, False), False),
    ],
)
def test_a_store_that_keeps_less_than_before_is_a_warning(answers: tuple, warns: bool) -> None:
    found = reductions(after(*((each,) for each in answers)).stores)
    assert [each.subject for each in found] == ["keeping of S1"] * warns


@pytest.mark.parametrize(("then", "name"), [(7, "7d"), (7.5, "7d12h"), (3, "3d"), (False, "none")])
def test_accepting_a_shorter_period_hides_no_other_change(then: object, name: str) -> None:
    (found,) = reductions(after((14,), (7,), (then,)).stores)
    assert f'add "keeping-reduced/S1/{name}" to `accept`' in found.remedy
    assert accepts(["keeping-reduced/S1/7d"], found) is (then == 7)


def test_a_pause_of_the_expiry_is_no_period():
    """The sheet is printed during that pause, and must stay true afterwards."""
    held = [Keeping(store=name, keeps=True, period=timedelta(days=14), expires=False) for name in ("S1", "S2", "S3")]
    assert Survival(with_answers((), held)).text.endswith("for 14 days.")
