"""The state of the system, as a transition table: (state, event) -> state. Pure.

docs/explanation/failover.md has the same table, which a test compares. The state is for display and for the
policy; safety depends only on the journal of switches. Every agent derives the same state from the journal's steps
(`events_of`). A pair that is not in the table is a step that the procedure does not allow, and raises an error.

*Deficient* is not a state but a separate property (deficiency.py): fewer than three stores, no standby, unprotected.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from enum import StrEnum
from typing import Final

from threefold.kernel.errors import Refused
from threefold.protect.sites.switch_steps import StepKind, Switch


class SystemState(StrEnum):
    """The state that `threefold status` shows."""

    PROTECTED = "protected"
    SUSPECT = "suspect"
    CUT_OFF = "cut-off"
    FENCING = "fencing"
    RECOVERING = "recovering"
    SERVING_UNPROTECTED = "serving-unprotected"
    FAILING_BACK = "failing-back"
    ABANDONED = "abandoned"


class SystemEvent(StrEnum):
    """A transition: observed by the detector (the first four), or decided in the journal."""

    DOUBTED = "the active site looks unhealthy"
    CLEARED = "the active site answers"
    LOST_STORES = "fewer than two stores answer"
    STORES_RETURNED = "two stores answer again"
    ORDERED = "a switch is ordered"
    ORDERED_BACK = "a planned switch is ordered"
    STOPPED = "the source has stopped"
    FENCED = "the log's end is fixed"
    PROMOTING = "the promotion is decided"
    SERVING = "the new site serves"
    PROTECTED = "it is protected again"
    ABANDONED = "the switch is abandoned"


_S, _E = SystemState, SystemEvent
TABLE: Final[Mapping[tuple[SystemState, SystemEvent], SystemState]] = {
    (_S.PROTECTED, _E.DOUBTED): _S.SUSPECT,
    (_S.PROTECTED, _E.LOST_STORES): _S.CUT_OFF,
    (_S.PROTECTED, _E.ORDERED): _S.FENCING,
    (_S.PROTECTED, _E.ORDERED_BACK): _S.FAILING_BACK,
    (_S.SUSPECT, _E.CLEARED): _S.PROTECTED,
    (_S.SUSPECT, _E.LOST_STORES): _S.CUT_OFF,
    (_S.SUSPECT, _E.ORDERED): _S.FENCING,
    (_S.SUSPECT, _E.ORDERED_BACK): _S.FAILING_BACK,
    (_S.CUT_OFF, _E.STORES_RETURNED): _S.PROTECTED,
    (_S.FENCING, _E.FENCED): _S.RECOVERING,
    (_S.FENCING, _E.ABANDONED): _S.ABANDONED,
    (_S.RECOVERING, _E.PROMOTING): _S.RECOVERING,
    (_S.RECOVERING, _E.SERVING): _S.SERVING_UNPROTECTED,
    (_S.RECOVERING, _E.ABANDONED): _S.ABANDONED,
    (_S.SERVING_UNPROTECTED, _E.PROTECTED): _S.PROTECTED,
    # The new site fails as well, before it is protected.
    (_S.SERVING_UNPROTECTED, _E.ORDERED): _S.FENCING,
    (_S.SERVING_UNPROTECTED, _E.ORDERED_BACK): _S.FAILING_BACK,
    (_S.FAILING_BACK, _E.STOPPED): _S.FAILING_BACK,
    (_S.FAILING_BACK, _E.FENCED): _S.FAILING_BACK,
    (_S.FAILING_BACK, _E.PROMOTING): _S.FAILING_BACK,
    (_S.FAILING_BACK, _E.SERVING): _S.SERVING_UNPROTECTED,
    (_S.FAILING_BACK, _E.ABANDONED): _S.ABANDONED,
    # After an abandoned switch the site that was active still is.
    (_S.ABANDONED, _E.CLEARED): _S.PROTECTED,
    (_S.ABANDONED, _E.DOUBTED): _S.SUSPECT,
    (_S.ABANDONED, _E.LOST_STORES): _S.CUT_OFF,
    (_S.ABANDONED, _E.ORDERED): _S.FENCING,
    (_S.ABANDONED, _E.ORDERED_BACK): _S.FAILING_BACK,
    (_S.ABANDONED, _E.SERVING): _S.SERVING_UNPROTECTED,
    # The promotion was decided, but the site failed before it served: the next switch replaces it.
    (_S.RECOVERING, _E.ORDERED): _S.FENCING,
    (_S.RECOVERING, _E.ORDERED_BACK): _S.FAILING_BACK,
    (_S.FAILING_BACK, _E.ORDERED): _S.FENCING,
    (_S.FAILING_BACK, _E.ORDERED_BACK): _S.FAILING_BACK,
}

_EVENT_OF_STEP: Final[Mapping[StepKind, SystemEvent]] = {
    StepKind.ORDERED: SystemEvent.ORDERED,
    StepKind.STOPPED: SystemEvent.STOPPED,
    StepKind.FENCED: SystemEvent.FENCED,
    StepKind.PROMOTING: SystemEvent.PROMOTING,
    StepKind.SERVING: SystemEvent.SERVING,
    StepKind.PROTECTED: SystemEvent.PROTECTED,
    StepKind.ABANDONED: SystemEvent.ABANDONED,
}


def next_state(state: SystemState, event: SystemEvent) -> SystemState:
    """Return the state that follows ``state`` after ``event``. Raises Refused for a pair that is not in the table."""
    try:
        return TABLE[state, event]
    except KeyError:
        raise Refused(
            f"{event.value!r} cannot happen while the system is {state.value}",
            hint="processes of different versions may be running: see `threefold status`",
        ) from None


def is_allowed(state: SystemState, event: SystemEvent) -> bool:
    """Tell whether the transition table permits ``event`` in ``state``."""
    return (state, event) in TABLE


def events_of(switch: Switch) -> list[SystemEvent]:
    """Translate the steps of a switch into events of the transition table."""
    events = []
    for step in switch.steps:
        event = _EVENT_OF_STEP[step.kind]
        events.append(SystemEvent.ORDERED_BACK if event is SystemEvent.ORDERED and switch.planned else event)
    return events


def state_after(switches: Iterable[Switch]) -> SystemState:
    """Return the system's state that follows from the journal's switches alone, without any diagnosis."""
    state = SystemState.PROTECTED
    won: Switch | None = None
    for switch in switches:
        for event in events_of(switch):
            state = next_state(state, event)
        won = switch if switch.took_over else won
    if state is SystemState.ABANDONED and won is not None and won.last.kind is StepKind.SERVING:
        state = next_state(state, SystemEvent.SERVING)  # the active site was not protected yet and still is not
    return state
