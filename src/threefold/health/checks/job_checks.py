"""Checks what the scheduled jobs have recorded in the stores: their times, damaged pages, and lost objects."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, replace
from functools import partial
from math import isinf
from typing import Final

from threefold.health.checks.context import Context
from threefold.health.facts.fact_cache import ReadFact, known
from threefold.health.facts.fact_table import (
    DAMAGE,
    INTEGRITY,
    MAX_CLOCK_ERROR_S,
    NEVER,
    SCRUB_TIME,
    SNAPSHOTS,
)
from threefold.health.monitor import faults
from threefold.kernel.clock import Clock
from threefold.kernel.output.finding import Finding, Severity
from threefold.kernel.output.remedy import Command
from threefold.protect.reports.check_results import Check, FindingKind, InStatus
from threefold.upkeep.lost_data.integrity_findings import integrity_findings

JOB_INTERVAL_S: Final = 1.0  # the leader only looks into its cache, which decides when the stores are read


@dataclass(frozen=True, slots=True)
class JobChecks:
    """The checks of the jobs. ``max_ages_s`` has the limits of [alerts] for the snapshot and the scrub."""

    read_fact: ReadFact
    max_ages_s: Mapping[str, float]
    clock: Clock

    def all(self) -> list[Check]:
        """List the checks."""
        check = partial(Check, every_s=JOB_INTERVAL_S, in_status=InStatus.ALWAYS)
        of_age = partial(check, in_status=InStatus.TO_CONFIRM)  # these read every manifest
        return [
            of_age(
                name="snapshot",
                question="snapshots are taken",
                run=self._snapshot,
                kinds={"snapshot": FindingKind("The newest snapshot is older than `[alerts] max_snapshot_age`.")},
            ),
            of_age(
                name="scrub",
                question="scrubs run",
                run=self._scrub,
                kinds={"scrub": FindingKind("The newest complete scrub is older than `[alerts] max_scrub_age`.")},
            ),
            check(
                name="damaged-pages",
                question="a snapshot has found damaged pages",
                run=self._damage,
                kinds={
                    "damaged-pages": FindingKind("A snapshot has found [damaged pages](postgresql.md#damaged-pages).")
                },
            ),
        ]

    async def _snapshot(self) -> list[Finding]:
        """The lack of any snapshot is a reason in the state already (health/rules/protection.py)."""
        snapshots = await known(self.read_fact, SNAPSHOTS)
        found = self._of_age("snapshot", snapshots.newest(self.clock.now().timestamp()), Command("snapshot"))
        return found if snapshots.times else as_reminders(found)

    async def _scrub(self) -> list[Finding]:
        """The first scrub is overdue when the oldest snapshot is older than the limit."""
        scrubbed_at = await known(self.read_fact, SCRUB_TIME)
        if scrubbed_at > self.clock.now().timestamp() + MAX_CLOCK_ERROR_S:
            scrubbed_at = NEVER  # a date in the future would hide that no scrub follows
        found = self._of_age("scrub", scrubbed_at, Command("store scrub"))
        if not isinf(scrubbed_at):
            return found
        ages_s = map(self._age_s, (await known(self.read_fact, SNAPSHOTS)).times)
        return found if max(ages_s, default=0.0) > self.max_ages_s["scrub"] else as_reminders(found)

    async def _damage(self) -> list[Finding]:
        return list(faults.of_damage(await known(self.read_fact, DAMAGE), self.clock.now()))

    def _of_age(self, job: str, newest: float, command: str) -> list[Finding]:
        return [faults.of_job_age(job, self._age_s(newest), self.max_ages_s[job], command)]

    def _age_s(self, unix_time: float) -> float:
        return max(self.clock.now().timestamp() - unix_time, 0.0)


def as_reminders(findings: list[Finding]) -> list[Finding]:
    """Turn the faults about a job that has never run into notes, which raise an alert but leave the state alone."""
    faulty = (each for each in findings if each.is_fault)
    return [replace(each, severity=Severity.NOTE, min_delay_s=max(each.min_delay_s, JOB_INTERVAL_S)) for each in faulty]


async def check_integrity(context: Context) -> list[Finding]:
    """Return the findings of the stored record. The leader uses the copy that it reads at each refresh."""
    sets = [each.name for each in context.present_settings.files]
    return integrity_findings(await known(context.read_fact, INTEGRITY), sets, context.parts.stores)
