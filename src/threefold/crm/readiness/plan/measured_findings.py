"""The plan's findings about the protection and the last drill. Pure. They are never stored with the plan."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass

from threefold.crm.model.protection import Drills, Fault, Level, ProtectionState
from threefold.kernel.words import sentence


@dataclass(frozen=True, slots=True)
class MeasuredFinding:
    """``text``: for all readers of the plan. ``remedy``: the cause and the command, for administrators."""

    text: str
    remedy: str = ""


def measured_findings(state: ProtectionState) -> list[MeasuredFinding]:
    return [*_protection(state), *_drills(state.drills)]


def measured_texts(state: ProtectionState) -> list[str]:
    return [each.text for each in measured_findings(state)]


def _protection(state: ProtectionState) -> Iterator[MeasuredFinding]:
    if state.level is not Level.PROTECTED:
        cause = state.faults[0] if state.faults else Fault("", "threefold status")
        yield MeasuredFinding(f"{state.words}. {state.explanation}", f"{sentence(cause.text)} {_hint(cause)}".strip())


def _drills(drills: Drills | None) -> Iterator[MeasuredFinding]:
    if drills is None:
        yield MeasuredFinding("The result of the last drill is unknown.")
    elif drills.faults:
        yield from (MeasuredFinding(sentence(each.text), _hint(each)) for each in drills.faults)
    elif drills.passed_at is None:
        yield MeasuredFinding("No drill has passed yet.", "To prove the recovery: threefold drill run")


def _hint(fault: Fault) -> str:
    return fault.hint and f"Hint: {fault.hint}"
