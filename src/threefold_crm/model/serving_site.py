"""The site that serves a page: its protection, the age of its data, and whether it accepts changes. Pure.

`ProtectionState` is the protection of the CRM's database as it was last measured, with its words for employees and
customers. The CRM does not judge: threefold_crm/wiring/measured_protection.py measures with the functions of `threefold
status`.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import asdict, dataclass, field
from datetime import datetime
from enum import StrEnum
from typing import Any, Final

from threefold.kernel.output.finding import Finding
from threefold.kernel.output.words import duration
from threefold.ui.printing.protection_words import (
    EXPLANATIONS,
    WORDS,
    DrillVerdict,
    Level,
    StatusReason,
    measured_findings,
)

UNNAMED: Final = "this machine"
_TONES: Final = {Level.PROTECTED: "green", Level.DEGRADED: "amber", Level.UNPROTECTED: "red", Level.UNKNOWN: "grey"}
# The server monitor sends this query with each check. Real incidents come before exercises.
OPEN_INCIDENTS: Final = b"""
    SELECT json_agg(i) FROM (
        SELECT id, title, scenario, exercise, next_update_at FROM crm.incidents
        WHERE state = 'open' AND duplicate_of IS NULL ORDER BY exercise, began_at DESC, id LIMIT 5) i"""


class WaitCause(StrEnum):
    """Why commits wait, in an employee's words."""

    STORES = "too few of the backup stores answer"
    SERVER = "the server that writes the backup is not working"
    OTHER = "the backup does not confirm them"


@dataclass(frozen=True, slots=True)
class MassChangeNotice:
    """An alert of `threefold records watch`."""

    id: str
    at: datetime
    summary: str


@dataclass(frozen=True, slots=True)
class BellAlert:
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
    mass_changes: tuple[MassChangeNotice, ...] = ()
    likely_cause: WaitCause = WaitCause.OTHER

    @property
    def alerts(self) -> tuple[BellAlert, ...]:
        """What the bell shows to administrators."""
        of_drills = (self.drills or DrillVerdict()).faults
        faults = [
            BellAlert(each.text, self.words, each.text, each.hint) for each in self.faults if each not in of_drills
        ]
        changes = [BellAlert(each.id, "Mass change", each.summary, at=each.at) for each in self.mass_changes]
        drills = [BellAlert(each.text, "Drill", each.text, each.hint) for each in of_drills]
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


class Outage(StrEnum):
    """An outage is the reason why no commit succeeds. Visitors without a session read it, so it names no component."""

    UNREACHABLE = "the server with the system's data does not answer"
    NO_PRIMARY = "the system's data can only be read"
    UNCONFIRMED = "the system's backup does not confirm changes"
    UNKNOWN = "the system does not answer in time, and the cause is unknown"


@dataclass(frozen=True, slots=True)
class OpenIncident:
    """What the banner shows. A page reloads its scripts when any field changes."""

    id: str
    title: str
    scenario: str
    exercise: bool
    next_update_at: str | None


def open_incidents(row: Mapping[str, Any] | None) -> tuple[OpenIncident, ...]:
    """Read the open incidents from a row that has the result of `OPEN_INCIDENTS` in its column ``incidents``."""
    return tuple(OpenIncident(**each) for each in (row or {}).get("incidents") or ())


@dataclass(frozen=True, slots=True)
class ServingSite:
    """The state of the serving site.

    ``age_seconds``: the replication delay if a standby serves the page; 0 for the primary.
    ``writable``: the database accepts changes.
    ``deferring``: the database accepts no changes, but new issues and answers are stored and entered later.
    ``read_only``: the reason, if an administrator has switched off changes.
    ``reachable``: a database answers.
    ``lacking``: the missing parts of the protection, as text. Only employees see it.
    ``incidents``: the open incidents. Only employees see them.
    ``protection``: as last measured. Customers only learn that commits wait.
    ``plan_url``: the page that asks for the link to the disaster plan; "" if the CRM's users cannot reach one.
    """

    name: str = UNNAMED
    epoch: int | None = None
    age_seconds: int = 0
    writable: bool = True
    deferring: bool = False
    timeline: int | None = None
    read_only: str = ""
    reachable: bool = True
    lacking: str = ""
    incidents: tuple[OpenIncident, ...] = ()
    protection: ProtectionState = field(default_factory=ProtectionState)
    plan_url: str = ""

    @property
    def writes(self) -> str:
        """How the site handles a change: ``taken``, ``deferred`` or ``refused``."""
        return "taken" if self.writable else "deferred" if self.deferring else "refused"

    @property
    def state(self) -> str:
        """Whether the data is current, and can be changed."""
        if self.read_only and self.age_seconds == 0:
            return "read-only"
        if not self.writable:
            return "away"
        return "stale" if self.age_seconds > 0 else "live"

    @property
    def waits(self) -> bool:
        """Whether the database accepts changes, but does not confirm them."""
        return self.writable and self.protection.waiting is not None

    @property
    def tone(self) -> str:
        """The colour of the indicator. It is green only for a protected site that works normally."""
        tone = _TONES[self.protection.level]
        if self.state == "away" or self.waits:
            return "red"
        return "amber" if self.state != "live" and tone != "red" else tone

    @property
    def words(self) -> str:
        """The short text of the indicator: ``Protected · north``."""
        name = "" if self.name == UNNAMED else self.name
        return " · ".join(filter(None, [self.protection.words, self._age(), name]))

    def _age(self) -> str:
        if not self.reachable:
            return "not reachable"
        if self.state == "read-only":
            return "read-only"
        if self.state == "live":
            return "saving is delayed" if self.waits else ""
        return f"as of {duration(self.age_seconds)} ago" if self.age_seconds else "reading only"

    @property
    def line(self) -> str:
        """The text of the employees' banner; empty for a live site."""
        return self._line(f", served by {self.name}")

    @property
    def customer_line(self) -> str:
        """The text of the customers' banner. It does not name the site."""
        return self._line("")

    def waiting_line(self, *, customer: bool) -> str:
        """Why changes are not confirmed, for a banner and for the forms; empty if they are."""
        if not self.waits:
            return ""
        if customer:
            return "Saving is delayed by a technical problem on our side."
        return f"Changes cannot be saved at the moment: {self.protection.waiting}."

    def _line(self, served_by: str) -> str:
        if self.state == "live":
            return ""
        if not self.reachable:
            return "The system is not reachable. What you write is saved on your device and sent when it is back."
        if self.state == "read-only":
            return f"Read-only: {self.read_only}. You can read; what you write is saved on your device and sent later."
        age = f"You see data from {duration(self.age_seconds)} ago" if self.age_seconds else "You can read data"
        if self.writable:
            return f"{age}{served_by}."
        deferred = (
            "New issues and answers are saved and entered when the system is back. Other changes are not possible."
        )
        return f"{age}{served_by}. {deferred if self.deferring else 'Changes are not possible now.'}"

    def as_event(self, *, customer: bool = True) -> dict[str, Any]:
        """The data of the live stream's ``site`` event. Customers get no name, epoch or timeline."""
        shared = {"state": self.state, "words": "", "line": self.customer_line, "writes": self.writes}
        shared["waiting"] = self.waiting_line(customer=customer)
        if customer:
            return shared
        indicator = {"protection": self.protection.level, "tone": self.tone, "title": self.protection.explanation}
        data = {**shared, "words": self.words, "line": self.line, **indicator}
        return {**data, "lacking": self.lacking, "incidents": [asdict(each) for each in self.incidents]}
