"""The plan as it was read from the database, and what follows from it. Pure.

`findings_of` finds what the plan lacks, and what has ended.
"""

from __future__ import annotations

import hashlib
import json
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from datetime import date, timedelta
from typing import Any, Final

from threefold_crm.readiness.plan.part_types import AGREEMENTS, BOARD, PRIORITIES, SCENARIOS, SCRIPTS, STEPS, PlanPart

Entry = Mapping[str, Any]
REMINDER_DAYS: Final = (90, 30, 7)  # before the last day of an agreement

REVIEW_INTERVAL: Final = timedelta(days=365)


@dataclass(frozen=True, slots=True)
class Plan:
    """The whole plan for the day of a disaster, as it is now.

    ``today`` is the date in the office's time zone. ``approval`` is the newest version of the plan, without its
    document. ``drafts`` has every script as it was last edited. ``scripts`` has the newest approved version of each,
    with the id of its script.
    """

    today: date
    board: Sequence[Entry] = ()
    priorities: Sequence[Entry] = ()
    steps: Sequence[Entry] = ()
    agreements: Sequence[Entry] = ()
    drafts: Sequence[Entry] = ()
    scripts: Sequence[Entry] = ()
    seats: Sequence[Entry] = ()
    approval: Entry | None = None

    @property
    def is_empty(self) -> bool:
        return not (self.board or self.priorities or self.steps or self.agreements or self.drafts)

    @property
    def digest(self) -> str:
        """Identifies what an approval covers: all entries in their order, and of scripts the approved versions."""
        contents = [
            _texts(BOARD, self.board),
            _texts(PRIORITIES, self.priorities),
            _texts(STEPS, sorted(self.steps, key=lambda row: row["scenario"])),
            sorted(_texts(AGREEMENTS, self.agreements)),  # their order depends on the database's collation
            sorted(_texts(SCRIPTS, self.scripts)),
        ]
        return hashlib.sha256(json.dumps(contents).encode()).hexdigest()

    @property
    def changed_since_approval(self) -> bool:
        """Say whether the plan differs from its last approved version. False if it was never approved."""
        return self.approval is not None and self.approval["digest"] != self.digest

    @property
    def objectives(self) -> dict[str, int | None]:
        return objectives_of(self.priorities)

    @property
    def unapproved(self) -> list[Entry]:
        """The scripts whose last edit is not approved."""
        approved = {row["id"]: row for row in self.scripts}
        return [row for row in self.drafts if is_draft(row, approved.get(row["id"]))]


def objectives_of(priorities: Sequence[Entry]) -> dict[str, int | None]:
    """The strictest objectives of the priorities that drills measure; of all priorities if none is marked."""
    measured = [row for row in priorities if row["drilled"]] or priorities
    return {
        name: min((row[name] for row in measured if row[name] is not None), default=None)
        for name in ("rto_seconds", "rpo_seconds")
    }


def values_of(part: PlanPart, row: Entry) -> dict[str, Any]:
    return {field.name: row[field.name] for field in part.fields}


def _texts(part: PlanPart, rows: Sequence[Entry]) -> list[str]:
    return [json.dumps(values_of(part, row), default=str, sort_keys=True) for row in rows]


def is_draft(script: Entry, approved: Entry | None) -> bool:
    return approved is None or values_of(SCRIPTS, script) != values_of(SCRIPTS, approved)


def agreement_state(agreement: Entry, today: date) -> str:
    """Return the state of an agreement on a given day.

    It is ``ended`` after its last day, ``ending`` from the first reminder on, and otherwise ``valid``.
    """
    if agreement["ends_on"] is None:
        return "valid"
    days = (agreement["ends_on"] - today).days
    return "ended" if days < 0 else "ending" if days <= max(REMINDER_DAYS) else "valid"


def substitute_of(member: Entry) -> str:
    """The name and the telephone number of the substitute."""
    return ", ".join(filter(None, (member["substitute"], member["substitute_phone"])))


def day_text(day: date) -> str:
    return f"{day:%-d %b %Y}"


@dataclass(frozen=True, slots=True)
class PlanFinding:
    """Something in the plan that needs attention. ``path`` is the page on which it is solved."""

    text: str
    path: str


def findings_of(plan: Plan) -> list[PlanFinding]:
    return [*_board(plan), *_priorities(plan), *_agreements(plan), *_scenarios(plan), *_approval(plan)]


def _board(plan: Plan) -> Iterator[PlanFinding]:
    if not plan.board:
        yield PlanFinding("The plan names no one who decides.", "/plan/board")
    for member in plan.board:
        name, path = member["name"], f"/plan/board/{member['id']}/edit"
        if not (member["phone"] or member["other_phone"]):
            yield PlanFinding(f"{name} has no telephone number.", path)
        if not member["substitute"]:
            yield PlanFinding(f"{name} has no substitute.", path)
        elif not member["substitute_phone"] and not _is_member(plan.board, member["substitute"]):
            yield PlanFinding(f"The substitute of {name} has no telephone number.", path)


def _is_member(board: Sequence[Entry], name: str) -> bool:
    return any(member["name"].casefold() == name.casefold() for member in board)


def _priorities(plan: Plan) -> Iterator[PlanFinding]:
    if not plan.priorities:
        yield PlanFinding("The plan has no priorities.", "/plan/priorities")
    for row in plan.priorities:
        if row["rto_seconds"] is None:
            yield PlanFinding(
                f"{row['name']} has no recovery time objective (RTO).", f"/plan/priorities/{row['id']}/edit"
            )
    if plan.priorities and plan.objectives["rpo_seconds"] is None:
        yield PlanFinding("The plan has no recovery point objective (RPO) for drills.", "/plan/priorities")


def _agreements(plan: Plan) -> Iterator[PlanFinding]:
    for row in plan.agreements:
        name, path = f"The agreement with {row['partner']}", f"/plan/agreements/{row['id']}/edit"
        state = agreement_state(row, plan.today)
        if state != "valid":
            yield PlanFinding(f"{name} {'ended' if state == 'ended' else 'ends'} on {day_text(row['ends_on'])}.", path)
        if not row["phone"]:
            yield PlanFinding(f"{name} has no telephone number.", path)


def _scenarios(plan: Plan) -> Iterator[PlanFinding]:
    for rows, what, path in ((plan.steps, "steps", "/plan/steps"), (plan.scripts, "approved script", "/plan/scripts")):
        covered = {row["scenario"] for row in rows}
        if not covered:
            yield PlanFinding(f"The plan has no {what}.", path)
            continue
        for key, label in SCENARIOS.items():
            if key not in covered:
                yield PlanFinding(f'The scenario "{label}" has no {what}.', f"{path}#{key}")
    for key, label in SCENARIOS.items():
        if any(row["scenario"] == key and not row["owner"] for row in plan.steps):
            yield PlanFinding(f'A step of the scenario "{label}" has no owner.', f"/plan/steps#{key}")


def _approval(plan: Plan) -> Iterator[PlanFinding]:
    if plan.approval is not None and plan.today - plan.approval["created_at"].date() > REVIEW_INTERVAL:
        yield PlanFinding("The last approval is more than a year old.", "/plan")
