"""The timed log of a drill. It forwards the progress to the user, and keeps what each step printed."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from hashlib import sha256
from typing import Final

from threefold.features.drill.drill_result import DrillCheck, DrillStep, StepOutcome
from threefold.kernel.clock import Clock
from threefold.kernel.output.progress import Progress

TITLES: Final = {
    "estimate": "Estimate time, disk and money",
    "recover": "Recover the newest state",
    "isolation": "Isolate the copy, and prove it",
    "recovery-point": "Determine the recovery point",
    "integrity": "Check the data",
    "files": "Recover the files, and check them",
    "application": "Let the application log in, read and write",
    "contact-centre": "Check the contact centre's plan",
    "new-machine": "Check what a new machine would lack",
    "objectives": "Compare the results with the objectives",
    "clean-up": "Clean up",
}
_MARKS: Final = {True: "passed", False: "not passed", None: "not checked"}


@dataclass
class _Current:
    name: str
    began_at: str
    began: float
    lines: list[str] = field(default_factory=list)
    checks: list[DrillCheck] = field(default_factory=list)
    subject_checked: bool = True


class StepLog:
    """A `Progress`. Its `step` is a part of the drill's step that `begin` has started."""

    def __init__(self, shown: Progress, clock: Clock, show_failure: Callable[[], None]) -> None:
        self.steps: list[DrillStep] = []
        self.advance = shown.advance
        self.show = shown.note  # without a line in the report
        self._shown = shown
        self._show_failure = show_failure
        self._clock = clock
        self._current: _Current | None = None

    def begin(self, name: str) -> None:
        self._current = _Current(name, self._clock.now().isoformat(timespec="milliseconds"), self._clock.monotonic())
        title = TITLES[name]
        self.step(name, title[0].lower() + title[1:])

    def end(self, outcome: StepOutcome) -> None:
        self.steps += self.unfinished(outcome)
        self._current = None
        if outcome != "passed":
            self._show_failure()

    def not_checked(self) -> None:
        """The current step cannot pass, because it has not checked its subject."""
        if self._current is not None:
            self._current.subject_checked = False

    def unfinished(self, outcome: StepOutcome) -> list[DrillStep]:
        """The current step, as if it ended now."""
        if (step := self._current) is None:
            return []
        printed = "".join(f"{line}\n" for line in step.lines).encode(errors="backslashreplace")
        seconds = round(self._clock.monotonic() - step.began, 3)
        digest = sha256(printed).hexdigest()
        rest = tuple(each.name for each in step.checks if not each.passed)
        if outcome == "passed" and (not step.subject_checked or {each.passed for each in step.checks} == {None}):
            outcome = "skipped"
        return [
            DrillStep(step.name, TITLES[step.name], step.began_at, seconds, outcome, printed.decode(), digest, rest)
        ]

    def step(self, name: str, text: str, *, total: int | None = None, unit: str = "bytes") -> None:
        self.record(text)
        self._shown.step(name, text, total=total, unit=unit)

    def note(self, text: str) -> None:
        self.record(text)
        self._shown.note(text)

    def checked(self, *checks: DrillCheck) -> None:
        if self._current is not None:
            self._current.checks += checks
        for each in checks:
            self.note(f"{_MARKS[each.passed]}: {each.name}: {each.detail}")

    def record(self, text: str) -> None:
        """Add a line to the step's output, without showing it."""
        if self._current is not None:
            self._current.lines.append(text)
