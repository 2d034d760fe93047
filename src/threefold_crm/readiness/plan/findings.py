"""Finds what the plan lacks, and what has ended. Pure."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from datetime import timedelta
from typing import Final

from threefold_crm.readiness.plan.contents import Entry, Plan, agreement_state, day_text
from threefold_crm.readiness.plan.scenarios import SCENARIOS

REVIEW_INTERVAL: Final = timedelta(days=365)


@dataclass(frozen=True, slots=True)
class Finding:
    """Something in the plan that needs attention. ``path`` is the page on which it is solved."""

    text: str
    path: str


def findings_of(plan: Plan) -> list[Finding]:
    return [*_board(plan), *_priorities(plan), *_agreements(plan), *_scenarios(plan), *_approval(plan)]


def _board(plan: Plan) -> Iterator[Finding]:
    if not plan.board:
        yield Finding("The board has no members.", "/plan/board")
    for member in plan.board:
        name, path = member["name"], f"/plan/board/{member['id']}/edit"
        if not (member["phone"] or member["other_phone"]):
            yield Finding(f"{name} has no telephone number.", path)
        if not member["substitute"]:
            yield Finding(f"{name} has no substitute.", path)
        elif not member["substitute_phone"] and not _is_member(plan.board, member["substitute"]):
            yield Finding(f"The substitute of {name} has no telephone number.", path)


def _is_member(board: Sequence[Entry], name: str) -> bool:
    return any(member["name"].casefold() == name.casefold() for member in board)


def _priorities(plan: Plan) -> Iterator[Finding]:
    if not plan.priorities:
        yield Finding("The plan has no priorities.", "/plan/priorities")
    for row in plan.priorities:
        if row["rto_seconds"] is None:
            yield Finding(f"{row['name']} has no recovery time objective (RTO).", f"/plan/priorities/{row['id']}/edit")
    if plan.priorities and plan.objectives["rpo_seconds"] is None:
        yield Finding("The plan has no recovery point objective (RPO) for drills.", "/plan/priorities")


def _agreements(plan: Plan) -> Iterator[Finding]:
    for row in plan.agreements:
        name, path = f"The agreement with {row['partner']}", f"/plan/agreements/{row['id']}/edit"
        state = agreement_state(row, plan.today)
        if state != "valid":
            yield Finding(f"{name} {'ended' if state == 'ended' else 'ends'} on {day_text(row['ends_on'])}.", path)
        if not row["phone"]:
            yield Finding(f"{name} has no telephone number.", path)


def _scenarios(plan: Plan) -> Iterator[Finding]:
    for rows, what, path in ((plan.steps, "steps", "/plan/steps"), (plan.scripts, "approved script", "/plan/scripts")):
        covered = {row["scenario"] for row in rows}
        if not covered:
            yield Finding(f"The plan has no {what}.", path)
            continue
        for key, label in SCENARIOS.items():
            if key not in covered:
                yield Finding(f'The scenario "{label}" has no {what}.', f"{path}#{key}")
    for key, label in SCENARIOS.items():
        if any(row["scenario"] == key and not row["owner"] for row in plan.steps):
            yield Finding(f'A step of the scenario "{label}" has no owner.', f"/plan/steps#{key}")


def _approval(plan: Plan) -> Iterator[Finding]:
    if plan.approval is not None and plan.today - plan.approval["created_at"].date() > REVIEW_INTERVAL:
        yield Finding("The last approval is more than a year old.", "/plan")
