"""The table of states covers every path of a switch, refuses all other events, and matches the manual."""

from __future__ import annotations

import re
from itertools import product

import pytest

from tests.support import ROOT
from threefold.features.failover.states import (
    TABLE,
    SystemEvent,
    SystemState,
    events_of,
    is_allowed,
    next_state,
    state_after,
)
from threefold.kernel.errors import Refused
from threefold.protect.sites.switch_steps import StepKind, Switch, SwitchStep, may_follow


def _switch(number: int, *kinds: StepKind, planned: bool = False) -> Switch:
    facts = {"to": "b", "source": "a", "planned": planned}
    return Switch(number, tuple(SwitchStep(kind, "", "", 0.0, facts) for kind in kinds), len(kinds))


def _paths() -> list[tuple[StepKind, ...]]:
    """Every sequence of steps that the journal may contain."""
    whole: list[tuple[StepKind, ...]] = []
    growing: list[tuple[StepKind, ...]] = [(StepKind.ORDERED,)]
    while growing:
        path = growing.pop()
        whole.append(path)
        growing += [(*path, kind) for kind in sorted(may_follow(path[-1]))]
    return whole


def _plans(path: tuple[StepKind, ...]) -> list[bool]:
    """Only a planned switch stops its source."""
    return [True] if StepKind.STOPPED in path else [False, True]


@pytest.mark.parametrize("path", _paths(), ids="-".join)
def test_the_table_covers_every_valid_journal(path: tuple[StepKind, ...]) -> None:
    for planned in _plans(path):
        state_after([_switch(1, *path, planned=planned)])


@pytest.mark.parametrize("first", [path for path in _paths() if not _switch(1, *path).under_way], ids="-".join)
def test_a_switch_may_follow_every_finished_switch(first: tuple[StepKind, ...]) -> None:
    for before, second in product(_plans(first), [False, True]):
        state = state_after([_switch(1, *first, planned=before), _switch(2, StepKind.ORDERED, planned=second)])
        assert state is (SystemState.FAILING_BACK if second else SystemState.FENCING)


def test_the_states_of_a_fail_over_and_a_failback() -> None:
    there = (StepKind.ORDERED, StepKind.FENCED, StepKind.PROMOTING, StepKind.SERVING, StepKind.PROTECTED)
    back = (
        StepKind.ORDERED,
        StepKind.STOPPED,
        StepKind.FENCED,
        StepKind.PROMOTING,
        StepKind.SERVING,
        StepKind.PROTECTED,
    )
    states = [SystemState.SUSPECT]
    for event in events_of(_switch(1, *there)):
        states.append(next_state(states[-1], event))
    assert states[1:] == [
        SystemState.FENCING,
        SystemState.RECOVERING,
        SystemState.RECOVERING,
        SystemState.SERVING_UNPROTECTED,
        SystemState.PROTECTED,
    ]
    states = states[-1:]
    for event in events_of(_switch(2, *back, planned=True)):
        states.append(next_state(states[-1], event))
    assert states[1:] == [*[SystemState.FAILING_BACK] * 4, SystemState.SERVING_UNPROTECTED, SystemState.PROTECTED]


def test_an_abandoned_switch_does_not_make_an_unprotected_site_protected() -> None:
    first = _switch(1, StepKind.ORDERED, StepKind.FENCED, StepKind.PROMOTING, StepKind.SERVING)
    second = _switch(2, StepKind.ORDERED, StepKind.ABANDONED)
    assert state_after([first, second]) is SystemState.SERVING_UNPROTECTED
    assert state_after([_switch(1, StepKind.ORDERED, StepKind.ABANDONED)]) is SystemState.ABANDONED


def test_events_that_are_not_in_the_table_are_refused() -> None:
    for state, event in product(SystemState, SystemEvent):
        assert is_allowed(state, event) == ((state, event) in TABLE)
        if (state, event) not in TABLE:
            with pytest.raises(Refused, match="cannot happen"):
                next_state(state, event)
    assert not is_allowed(SystemState.CUT_OFF, SystemEvent.ORDERED)  # a site that is cut off orders no switch
    assert not is_allowed(SystemState.PROTECTED, SystemEvent.SERVING)  # fencing comes first


def test_every_state_can_lead_back_to_protected() -> None:
    for state in SystemState:
        reached = {state}
        while True:
            more = {then for (one, _), then in TABLE.items() if one in reached} | reached
            if more == reached:
                break
            reached = more
        assert SystemState.PROTECTED in reached, state


def test_the_manual_has_the_same_table() -> None:
    page = (ROOT / "docs/explanation/failover.md").read_text()
    rows = re.findall(r"^\| (.+) \| (.+) \| (.+) \|$", page.split("\n## States\n")[1].split("\n## ")[0], re.MULTILINE)
    shown = [((state, event), then) for event, states, then in rows[1:] for state in states.split(", ")]
    assert sorted(shown) == sorted(TABLE.items())
