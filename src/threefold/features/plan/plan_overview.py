"""The state of the plan, the incidents and the calls at one moment, with its age and its limits as text. Pure."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from datetime import UTC, datetime
from typing import Any

from threefold.features.calls.switch_record import CallRecord, Centre, wanted_centre
from threefold.features.plan.incident_timeline import Incident
from threefold.features.plan.plan_copies import Json, PlanCopy
from threefold.kernel.errors import NotFound
from threefold.kernel.majority import QUORUM
from threefold.kernel.output.words import duration, sentence

_INCIDENTS_IN_HINT = 5
NEEDS_SAVING = "run `threefold plan serve` or `threefold plan save` while the CRM's database answers"


def way_to_plan(desk_url: str | None) -> str:
    """Say where a system without the included CRM has its plan, or how it gets one."""
    if desk_url:
        return f"open {desk_url}/plan: the emergency desk has the plan and the incidents"
    return (
        "write the plan at an emergency desk, which `threefold init desk --desk URL` sets up on another machine: "
        "docs/howto/emergency-desk.md"
    )


@dataclass(frozen=True, slots=True)
class Measured:
    """The findings about the protection and the last drill. No copy in the stores has them."""

    findings: tuple[str, ...]
    at: datetime


@dataclass(frozen=True, slots=True)
class Overview:
    """The plan, the incidents and the calls at one moment, as pages and commands show them.

    ``shown`` is the copy that readers get. ``call_log`` is None without [calls]. ``mirrors`` says that this process
    keeps the stores and the CRM in step.
    """

    system: str
    now: datetime
    shown: PlanCopy | None
    current: PlanCopy | None
    approved: PlanCopy | None
    incidents: Sequence[Incident]
    call_log: Sequence[CallRecord] | None
    calls_automatic: bool
    stores: tuple[str, ...]
    answering: tuple[str, ...]
    has_crm: bool
    mirrors: bool
    confirmed_at: datetime | None
    crm_problem: str
    store_problem: str
    desk_url: str | None = None

    @property
    def hint_without_plan(self) -> str:
        """Say what to do if the stores have no plan."""
        return NEEDS_SAVING if self.has_crm else way_to_plan(self.desk_url)

    @property
    def plan(self) -> Json:
        """Return the plan that readers get. It is empty if the stores have none."""
        return self.shown.plan if self.shown else {}

    @property
    def centre(self) -> Centre:
        """Where the last successful switch sent the calls."""
        return wanted_centre(self.call_log or ()) or "main"

    def copy(self, *, approved: bool = False) -> PlanCopy:
        """The shown copy, or the last approved one. Raises NotFound."""
        if self.shown is None:
            raise NotFound("the stores have no plan", hint=self.hint_without_plan)
        if not approved:
            return self.shown
        if self.approved is None:
            raise NotFound("the stores have no approved plan", hint="approve it in the CRM, under Plan")
        return self.approved

    def incident(self, id_: str) -> Incident:
        """The incident whose id contains ``id_``. Raises NotFound."""
        found = [each for each in self.incidents if id_ and any(id_ in known for known in each.ids)]
        if len(found) != 1:
            known = ", ".join(f"{each.id[-8:]} ({each.title})" for each in self.incidents[:_INCIDENTS_IN_HINT])
            hint = f"choose one of these: {known}" if known else "the stores have no open or recent incident"
            raise NotFound("several incidents match" if found else "incident not found", hint=hint)
        return found[0]

    def age(self, copy: PlanCopy) -> str:
        """When the copy was saved, and when the database last had the same."""
        text = f"Saved in the stores {ago(copy.saved_at, self.now)} ({moment(copy.saved_at)})."
        if copy is self.current and self.confirmed_at is not None:
            text += f" Compared with the CRM's database {ago(self.confirmed_at, self.now)}."
        return text

    def notices(self) -> Iterator[str]:
        """What limits the information, the most important first."""
        if self.shown is not None and self.current is not None and self.shown is not self.current:
            yield (
                f"This is the approved version {self.plan['version']}. The CRM's database has lost this approval or "
                "the board: it was emptied, or recovered to an earlier time."
            )
        if not self.answering:
            yield "No store answers. This is what was read before, and nothing can be saved."
        elif len(self.answering) < QUORUM:
            yield f"Only store {self.answering[0]} answers. It may lack the last changes, and nothing can be saved."
        elif silent := [name for name in self.stores if name not in self.answering]:
            yield f"Store {silent[0]} does not answer. The two others are enough."
        if self.store_problem and self.answering:
            yield sentence(self.store_problem)
        if self.crm_problem:
            yield sentence(self.crm_problem)

    def as_record(self, copy: PlanCopy | None, measured: Measured) -> dict[str, Any]:
        """Return the overview as a dictionary for JSON.

        The field ``plan`` is as the stores have it, and ``findings`` adds the measured findings to the plan's own.
        """
        log = self.call_log
        calls = {
            "centre": self.centre,
            "automatic": self.calls_automatic,
            "log": [each.as_record() for each in log or ()],
        }
        return {
            "plan": copy.plan if copy else None,
            "copy": copy.name if copy else None,
            "saved_at": copy.saved_at.isoformat() if copy else None,
            "age_seconds": round((self.now - copy.saved_at).total_seconds(), 1) if copy else None,
            "findings": [*measured.findings, *(copy.plan["findings"] if copy else ())],
            "measured_at": measured.at.isoformat(),
            "stores_answering": list(self.answering),
            "notices": list(self.notices()),
            "incidents": [_incident_record(each) for each in self.incidents],
            "calls": None if log is None else calls,
        }


def moment(at: datetime) -> str:
    return f"{at.astimezone(UTC):%-d %b %Y, %H:%M:%S} UTC"


def ago(at: datetime, now: datetime) -> str:
    seconds = max(0, int((now - at).total_seconds()))
    return f"{duration(seconds)} ago" if seconds else "just now"


def _incident_record(incident: Incident) -> dict[str, Any]:
    return {
        **{name: getattr(incident, name) for name in ("id", "title", "scenario", "state", "exercise", "document")},
        "began_at": incident.began_at.isoformat(),
        "entries": [entry.as_record() for entry in incident.entries],
    }
