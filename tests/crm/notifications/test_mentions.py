"""Mentions in texts, and the visits of employees on the page of a case."""

from __future__ import annotations

import unicodedata
from uuid import UUID

import pytest

from threefold_crm.clocks import case_states
from threefold_crm.datalog.change_hub import LIFETIME_S, WRITING, CasePresence, CaseVisit
from threefold_crm.notifications import events, unread

NAMES = ("Zoë Müller", "Ann", "Ann Marie Berg", "Emil Ek", "Emil Ekman", "Łukasz O'Neil", "Jean-Luc Roux", "王 芳")
PEOPLE = {UUID(int=number): name for number, name in enumerate(NAMES)}


@pytest.mark.parametrize(
    ("text", "names"),
    [
        ("@Zoë Müller, please call", {"Zoë Müller"}),
        ("(@zoe  MULLER)", {"Zoë Müller"}),
        (unicodedata.normalize("NFD", "ask @Zoë\u00a0Müller."), {"Zoë Müller"}),
        ("@Zoë can you?", {"Zoë Müller"}),
        ("@Ann Marie Berg and\n@Emil Ekman", {"Ann Marie Berg", "Emil Ekman"}),
        ("@Ann knows", {"Ann"}),
        ("@Emil Ek's idea", {"Emil Ek"}),
        ("@lukasz o\u2019neil @Jean-Luc @王 芳", {"Łukasz O'Neil", "Jean-Luc Roux", "王 芳"}),
        ("@Emil is ambiguous", set()),
        ("@Anna, @Ann-Kristin, @ Ann", set()),
        ("info@ann and https://social.example/@ann and @ann.example", set()),
        ("@" * 20_000, set()),
    ],
    ids=lambda value: value[:30] if isinstance(value, str) else "",
)
def test_mentions(text: str, names: set[str]) -> None:
    assert {PEOPLE[id_] for id_ in events.mentioned(text, PEOPLE)} == names
    assert events.has_mention(text) or not names


def test_ended_states_are_those_of_the_state_machine() -> None:
    for kind, states in case_states.FOLLOWS.items():
        assert set(unread.ENDED) & set(states) == set(case_states.ENDED[kind])


def test_a_visit_lasts_until_its_last_page_closes_or_it_expires() -> None:
    case, emil, zoe = UUID(int=1), UUID(int=2), UUID(int=3)
    presence = CasePresence()
    for page in ("first", "second", WRITING):
        presence.set(CaseVisit(case, emil, "Emil", page), 0, present=True)
    assert presence.others(case, emil, 1) == presence.others(UUID(int=9), zoe, 1) == []
    presence.set(CaseVisit(case, emil, "Emil", "first"), 1, present=False)
    assert presence.others(case, zoe, 1) == [("Emil", True)]
    presence.set(CaseVisit(case, emil, "Emil", "second"), 10, present=True)
    assert presence.others(case, zoe, LIFETIME_S + 1) == [("Emil", False)]
    assert presence.others(case, zoe, LIFETIME_S + 11) == []
