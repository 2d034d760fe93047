"""Defines what a check is, and how a new result replaces the previous one. Pure.

health/checks/check_list.py lists the checks. The leader runs them on schedule, and publishes their results in its
beacon, so that every observer shows the same findings without a request of its own.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from enum import Enum, auto
from typing import Any, Final

from threefold.kernel.output.finding import Finding, Severity, gravest_first
from threefold.protect.reports.stored_findings import finding_from, finding_record

OVERDUE: Final = "check-overdue"
ERASED: Final = "stores-erased"  # the id of the finding of erased_stores.py
_MAX_PUBLISHED: Final = 10  # for each check: the beacon is written every two seconds

# The usual intervals:
LOCAL_S: Final = 10.0  # for a check that reads only small files of this machine
MINUTE_S: Final = 60.0
HOUR_S: Final = 3600.0
DAY_S: Final = 24 * HOUR_S

Results = Mapping[str, tuple[Finding, ...]]  # by the name of the check; an absent one is unknown


class InStatus(Enum):
    """Whether `threefold status` runs a check itself. Otherwise it shows the leader's last result."""

    NEVER = auto()
    TO_CONFIRM = auto()  # only if the leader reports a fault, which may have been repaired since
    ALWAYS = auto()


@dataclass(frozen=True, slots=True)
class FindingKind:
    """What the findings of one kind mean, in Markdown, for docs/reference/checks.md.

    ``subject`` stands for the rest of their ids, such as "STORE" for "store-room/S1". ``severities`` are those that
    the running system shows, and a test compares them with the checks. ``remedy`` is given if it is the same for all
    findings of the kind.
    """

    meaning: str
    subject: str = ""
    severities: tuple[Severity, ...] = (Severity.WARNING,)
    remedy: str = ""


@dataclass(frozen=True, slots=True)
class Check:
    """One question about a system, and how often the running system asks it.

    ``run`` returns the findings, or raises ThreefoldError if it has no answer. If it lacks the answer for only one
    store or database, it returns a finding of the severity UNKNOWN with that id. Its cause is "" if another check
    reports why.

    ``kinds`` describes the findings that change the state and raise alerts, by the beginnings of their ids. Any other
    finding is advice, which only `threefold check` shows.
    """

    name: str
    question: str  # completes "it is unknown whether"
    run: Callable[[], Awaitable[Sequence[Finding]]]
    kinds: Mapping[str, FindingKind] = field(default_factory=dict)
    every_s: float | None = None  # None: only `threefold check` runs it
    idle_every_s: float = 0.0  # a longer interval for an idle leader, if the check sends requests to the stores
    first_after_s: float = 0.0
    in_status: InStatus = InStatus.NEVER
    of_leader: bool = False  # the answer depends on the leader's process or machine
    required: bool = False  # it tests the set-up: after a critical finding, `threefold up` does not start
    needs_answer: bool = True  # an hour without one is a warning


def updated(check: Check, before: Iterable[Finding], found: Iterable[Finding]) -> tuple[Finding, ...]:
    """Return the result of a check for the running system, after it has ``found`` these findings.

    What is unknown now keeps its finding from ``before``. A requirement that is no longer met is only a warning,
    because commits are still protected.
    """
    own = [each for each in found if is_within(each.id, check.kinds)]
    unknown = [each.id for each in own if each.severity is Severity.UNKNOWN]
    kept = [each for each in before if each.severity is not Severity.OK and is_within(each.id, unknown)]
    known = [each for each in own if each.severity is not Severity.UNKNOWN]
    if check.required:
        known = [replace(each, severity=Severity.WARNING) if each.is_fault else each for each in known]
    return tuple({each.id: each for each in (*kept, *known)}.values())


def is_within(finding_id: str, ids: Iterable[str]) -> bool:
    """Decide whether an id is one of ``ids``, or below one, as "a/b/c" is below "a/b"."""
    return any(finding_id == each or finding_id.startswith(f"{each}/") for each in ids)


def reported(results: Results) -> tuple[Finding, ...]:
    """Return the faults and notes of all checks, the gravest first. A reminder is only for the alerts."""
    every = (each for found in results.values() for each in found)
    return gravest_first(each for each in every if each.severity is not Severity.OK and not each.is_reminder)


def to_record(results: Results) -> dict[str, list[dict[str, Any]]]:
    """Convert the faults and notes for the leader's beacon."""
    shown = {name: reported({name: found})[:_MAX_PUBLISHED] for name, found in results.items()}
    return {name: [finding_record(each) for each in found] for name, found in shown.items() if found}


def from_record(record: Mapping[str, Any]) -> Results:
    """Read the results in a beacon."""
    return {name: tuple(map(finding_from, found)) for name, found in record.items()}
