"""The criteria of a drill, and its results against them: objectives and deviations. Pure.

A failed check or a missed objective fails the drill. What could not be checked, and what the contact centre's plan
lacks, is a deviation of a drill that can still pass.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, replace
from datetime import datetime, timedelta
from typing import Any, Final

from threefold.features.drill.drill_result import Criteria, Deviation, DrillResult, Objective, Participant
from threefold.kernel.output.words import exact_duration

CRITERIA: Final = {  # and the step that checks each
    "The newest state of the database is recovered from the stores.": "recover",
    "The copy cannot connect to other servers.": "isolation",
    "Every table is readable, and no validated foreign key has a row without a parent.": "integrity",
    "Every set of files is recovered, with each file that a reference query names.": "files",
    "The application logs in to the copy, and commits a write.": "application",
    "PostgreSQL needs no file of the primary's machine.": "new-machine",
    "The copy and the drill's processes are removed.": "clean-up",
}
RTO, RPO = "Recovery time (RTO)", "Lost changes (RPO)"


@dataclass(frozen=True, slots=True)
class Terms:
    """A drill plan. ``operator``: who runs the drill. ``source``: where the objectives come from.

    ``command``, ``url``: as the report shows them.
    """

    name: str
    scenario: str
    operator: str
    rto_seconds: float | None = None
    rpo_seconds: float | None = None
    version: str = ""
    approved_by: str = ""
    approved_at: str = ""
    participants: tuple[Participant, ...] = ()
    owner: str = ""
    resolve_days: int = 30
    source: str = ""
    command: str = ""
    url: str = ""

    def completed_by(self, plan: Mapping[str, Any], where: str) -> Terms:
        """Take what the settings leave open from the export of the CRM's plan."""
        objectives, own = plan["objectives"], {"rto_seconds": self.rto_seconds, "rpo_seconds": self.rpo_seconds}
        taken = {name: objectives[name] for name in own if own[name] is None and objectives[name] is not None}
        approved = bool(plan["version"]) and not (self.version or self.approved_by)
        changed = ", changed since its approval" if plan["changed_since_approval"] else ""
        board = tuple(Participant(each["role"], each["name"]) for each in plan["board"])
        return replace(
            self,
            **taken,
            source=" and ".join(filter(None, (self.source, f"the CRM's plan, {where}" if taken else ""))),
            version=f"{plan['version']}{changed}" if approved else self.version,
            approved_by=plan["approved_by"] if approved else self.approved_by,
            approved_at=plan["approved_at"] if approved else self.approved_at,
            participants=self.participants or board,
        )

    def applied_to(self, result: DrillResult) -> DrillResult:
        criteria = Criteria(
            self.scenario,
            result.began_at,
            self.rto_seconds,
            self.rpo_seconds or 0.0,
            self.source or "the defaults",
            tuple(text for text, step in CRITERIA.items() if step != "files" or result.scope.file_sets),
            self.command,
            self.url,
        )
        scope = replace(
            result.scope,
            plan=self.name,
            plan_version=self.version,
            approved_by=self.approved_by,
            approved_at=self.approved_at,
        )
        people = (*self.participants, Participant("Operator", self.operator))
        return replace(result, scope=scope, criteria=criteria, participants=people)


def objectives_of(result: DrillResult) -> tuple[Objective, Objective]:
    rto, rpo, took = result.criteria.rto_seconds, result.criteria.rpo_seconds or 0.0, result.recovery_seconds
    time = Objective(
        RTO,
        "not set" if rto is None else f"at most {exact_duration(rto)}",
        "not reached" if took is None else exact_duration(took),
        None if rto is None or took is None else took <= rto,
    )
    point, target = result.recovery_point, f"at most {exact_duration(rpo)}" if rpo else "no loss"
    if point is None or point.lost_seconds is None:
        found = "not reached" if point is None else "unknown"
        return time, Objective(RPO, target, found, False if point and point.lost and not rpo else None)
    if not point.lost_count:
        return time, Objective(RPO, target, "none", met=True)
    lost = f"{exact_duration(point.lost_seconds)} (saves: {point.lost_count})"
    return time, Objective(RPO, target, lost, bool(rpo) and point.lost_seconds <= rpo)


def missed(result: DrillResult) -> list[str]:
    return [
        f"{each.name}: {each.result}; the objective is {each.target}"
        for each in objectives_of(result)
        if each.met is False
    ]


def concluded(result: DrillResult, terms: Terms, now: datetime) -> DrillResult:
    """The result with its objectives and deviations."""
    checks = (*result.isolation.proofs, *result.integrity.checks, *result.files.checks, *result.application)
    checks += (*result.contact_centre, *result.new_machine, *result.clean_up)
    texts = [f"{each.name}: {each.detail}" for each in checks if not each.passed] + missed(result)
    point, failure = result.recovery_point, result.failure
    if point is not None and point.lost_seconds is None:
        texts.append(f"{RPO}: {' '.join(point.notes)}")
    if failure is not None and failure.reason not in texts:
        texts.insert(0, f"The drill {result.outcome} at the step {failure.step}: {failure.reason}")
    owner = terms.owner or result.participants[0].name
    due = (now + timedelta(days=terms.resolve_days)).date().isoformat()
    return replace(
        result, objectives=objectives_of(result), deviations=tuple(Deviation(each, owner, due) for each in texts)
    )
