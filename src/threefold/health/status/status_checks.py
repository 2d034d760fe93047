"""Collects the findings of the checks for the status: the leader's, and those that are quick to measure again.

The status looks itself for the files that the settings leave out, with less time than the checks have for that.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace
from datetime import datetime
from typing import Final

from threefold.health.checks.coverage import OF_APPLICATIONS, OF_PROVIDERS, OF_SETS, survey
from threefold.health.facts.fact_cache import Fact, FactCache
from threefold.health.monitor.check_runner import attempt
from threefold.kernel.clock import Clock
from threefold.kernel.errors import ThreefoldError, Unavailable
from threefold.kernel.output.finding import Finding
from threefold.protect.applications.known_applications import Application
from threefold.protect.applications.left_out import LEFT_OUT, NOT_RECOGNISED, Coverage, LeftOut
from threefold.protect.reports.check_results import Check, InStatus, is_within, reported, updated
from threefold.protect.reports.leader_beacon import LeaderStatus
from threefold.upkeep.prune.store_clocks import MAX_DIFFERENCE_S

_WITH_OWN_REQUESTS: Final = ("store-room", "integrity")  # the others use what the status reads anyway
_RECOGNITION_S: Final = 2.0
_ROWS_S: Final = 2.0
_MORE_TIME: Final = "`threefold check` has more time"


def without_idle_requests(checks: Sequence[Check]) -> list[Check]:
    """Let the checks that would add requests to the stores run only after the leader has found a fault."""
    return [
        replace(each, in_status=InStatus.TO_CONFIRM) if each.name in _WITH_OWN_REQUESTS else each for each in checks
    ]


def with_own_clock(checks: Sequence[Check], leader: LeaderStatus | None, now: datetime) -> list[Check]:
    """Let the status check this machine's clock if the date of the leader's beacon is far from it."""
    if leader is None or abs((now - datetime.fromisoformat(leader.at)).total_seconds()) <= MAX_DIFFERENCE_S:
        return list(checks)
    return [replace(each, in_status=InStatus.ALWAYS) if each.name == "clock" else each for each in checks]


async def read_findings(
    checks: Sequence[Check], leader: LeaderStatus | None, facts: FactCache, timeout_s: float
) -> tuple[Finding, ...]:
    """Return the faults and notes of all checks. The leader's result stands for each that has no answer in time."""
    of_leader = leader.checks if leader else {}

    async def result(check: Check) -> tuple[Finding, ...]:
        if check.of_leader and leader and leader.state == "stopped":
            return ()
        before = of_leader.get(check.name, ())
        if check.in_status is InStatus.NEVER or (check.in_status is InStatus.TO_CONFIRM and not before):
            return before
        found = await facts.get(_CHECK.about(check.name), check, timeout_s)
        if isinstance(found, str):
            return before
        if check.of_leader:  # this machine's answer says nothing about the leader's
            found = [*before, *(each for each in found if each.is_fault)]
        return updated(check, before, found)

    own = zip((each.name for each in checks), await asyncio.gather(*map(result, checks)), strict=True)
    return reported({**of_leader, **dict(own)})


@dataclass(frozen=True, slots=True)
class ApplicationsSeen:
    """The known applications and their gaps. ``notes`` says what was not checked, and names their limits."""

    applications: tuple[Application, ...] = ()
    gaps: tuple[LeftOut, ...] = ()
    notes: tuple[str, ...] = ()
    unknown: tuple[str, ...] = (*OF_APPLICATIONS, *OF_PROVIDERS)  # how the ids begin of the gaps that may exist too


def without_measured(
    findings: Iterable[Finding], seen: ApplicationsSeen, *, knows_sets: bool, sees_folders: bool
) -> list[Finding]:
    """Remove the leader's findings about gaps for which this process has just looked itself."""
    unknown = list(seen.unknown)
    if not knows_sets:
        unknown += OF_SETS
    if not sees_folders:
        unknown += OF_APPLICATIONS
    own = {each.reason.id for each in seen.gaps}
    return [each for each in findings if each.kind != LEFT_OUT or (is_within(each.id, unknown) and each.id not in own)]


async def read_applications(coverage: Coverage, dsn: str, facts: FactCache, clock: Clock) -> ApplicationsSeen:
    """Look for known applications and for their files that no set protects, within a few seconds."""
    return await facts.get(_APPLICATIONS, coverage, dsn, clock)


async def _look(coverage: Coverage, dsn: str, clock: Clock) -> ApplicationsSeen:
    found = await survey(coverage, dsn, clock, _RECOGNITION_S, _ROWS_S)
    notes = list(coverage.not_recognised(found.unseen, found.silent))
    for text, error in coverage.not_counted(found.counted):
        notes.append(f"{text}; {_MORE_TIME if isinstance(error, Unavailable) else error.hint}")
    notes += ["; ".join(filter(None, [each.text, each.remedy])) for each in found.notes]
    return ApplicationsSeen(
        found.applications, found.gaps, tuple(notes), tuple(each.id for each in found.unknown(coverage))
    )


def _not_recognised(error: ThreefoldError) -> ApplicationsSeen:
    return ApplicationsSeen(notes=(f"{NOT_RECOGNISED}: {error.message}; see `threefold check`",))


_APPLICATIONS: Final = Fact(name="applications", read=_look, after_error=_not_recognised)
_CHECK: Final = Fact(name="check", read=attempt, is_known=lambda found: not isinstance(found, str))
