"""The protection of the CRM's database as it was last measured, and its words for employees and customers. Pure.

The CRM does not judge: threefold_crm/wiring/protection.py measures with the functions of `threefold status`.
"""

from __future__ import annotations

from dataclasses import dataclass
from datetime import datetime
from enum import StrEnum

from threefold.kernel.output.finding import Finding
from threefold.ui.printing.protection_words import (
    EXPLANATIONS,
    WORDS,
    DrillVerdict,
    Level,
    StatusReason,
    measured_findings,
)


class WaitCause(StrEnum):
    """Why commits wait, in an employee's words."""

    STORES = "too few of the backup stores answer"
    SERVER = "the server that writes the backup is not working"
    OTHER = "the backup does not confirm them"


@dataclass(frozen=True, slots=True)
class MassChange:
    """An alert of `threefold records watch`."""

    id: str
    at: datetime
    summary: str


@dataclass(frozen=True, slots=True)
class Alert:
    """A fault or a mass change in the bell. ``at``: when the mass change was committed."""

    id: str
    headline: str
    text: str
    hint: str = ""
    at: datetime | None = None


@dataclass(frozen=True, slots=True)
class ProtectionState:
    """The state of the database's protection, as the CRM shows it.

    ``faults`` says why the level is not "protected", the most severe first. ``waiting`` is None unless commits wait.
    ``drills`` is None if unknown. ``mass_changes`` holds those of the last day, the newest first. ``likely_cause`` is
    the cause to name if the database shows that commits wait before the measurement does.
    """

    level: Level = Level.UNKNOWN
    faults: tuple[StatusReason, ...] = ()
    waiting: WaitCause | None = None
    drills: DrillVerdict | None = None
    mass_changes: tuple[MassChange, ...] = ()
    likely_cause: WaitCause = WaitCause.OTHER

    @property
    def alerts(self) -> tuple[Alert, ...]:
        """What the bell shows to administrators."""
        of_drills = (self.drills or DrillVerdict()).faults
        faults = [Alert(each.text, self.words, each.text, each.hint) for each in self.faults if each not in of_drills]
        changes = [Alert(each.id, "Mass change", each.summary, at=each.at) for each in self.mass_changes]
        drills = [Alert(each.text, "Drill", each.text, each.hint) for each in of_drills]
        return (*faults, *changes, *drills)

    @property
    def findings(self) -> list[Finding]:
        """List the plan's findings about the protection and the last drill. They are never stored with the plan."""
        return measured_findings(self.level, self.faults, self.drills)

    @property
    def finding_texts(self) -> list[str]:
        return [each.text for each in self.findings]

    @property
    def words(self) -> str:
        return WORDS[self.level]

    @property
    def explanation(self) -> str:
        """What the level means for an employee's work."""
        return EXPLANATIONS[self.level]
