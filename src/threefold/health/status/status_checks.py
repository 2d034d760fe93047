"""Collects the findings of the checks for the status: the leader's, and those that are quick to measure again."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from dataclasses import replace
from datetime import datetime
from functools import partial
from typing import Final

from threefold.health.monitor.check_runner import attempt
from threefold.health.status.recent import RecentAnswers
from threefold.kernel.output.finding import Finding
from threefold.protect.reports.check_results import Check, InStatus, reported, updated
from threefold.protect.reports.leader_beacon import LeaderStatus
from threefold.upkeep.prune.store_clocks import MAX_DIFFERENCE_S

_WITH_OWN_REQUESTS: Final = ("store-room", "integrity")  # the others use what the status reads anyway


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
    checks: Sequence[Check], leader: LeaderStatus | None, recent: RecentAnswers, timeout_s: float
) -> tuple[Finding, ...]:
    """Return the faults and notes of all checks. The leader's result stands for each that has no answer in time."""
    of_leader = leader.checks if leader else {}

    async def result(check: Check) -> tuple[Finding, ...]:
        if check.of_leader and leader and leader.state == "stopped":
            return ()
        before = of_leader.get(check.name, ())
        if check.in_status is InStatus.NEVER or (check.in_status is InStatus.TO_CONFIRM and not before):
            return before
        found = await recent.get(
            f"check {check.name}", partial(attempt, check, timeout_s), keep=lambda each: not isinstance(each, str)
        )
        if isinstance(found, str):
            return before
        # This machine's answer says nothing about the leader's.
        return updated(
            check, before, [*before, *(each for each in found if each.is_fault)] if check.of_leader else found
        )

    own = zip((each.name for each in checks), await asyncio.gather(*map(result, checks)), strict=True)
    return reported({**of_leader, **dict(own)})
