"""Checks what the scheduled jobs have recorded in the stores: their times, failed drills and damaged pages."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass, replace
from functools import partial
from math import isinf
from typing import Any, Final, TypeVar

from threefold.features.drill.reports.drill_schedule import DrillSchedule
from threefold.health.facts.fact_cache import Cached, SlowFacts
from threefold.health.facts.fact_table import (
    MAX_CLOCK_ERROR_S,
    NEVER,
    Drills,
    Snapshots,
    read_drills,
    read_scrub_time,
    read_snapshots,
)
from threefold.health.facts.store_access import StoreAccess
from threefold.health.monitor import faults
from threefold.kernel.clock import Clock
from threefold.kernel.errors import Unavailable
from threefold.kernel.output.finding import Finding, Severity
from threefold.protect.reports.check_results import Check, InStatus
from threefold.protect.reports.lost_data import Integrity, read_integrity
from threefold.protect.snapshot.damaged_pages import KnownDamage, read_damage

_INTERVAL_S: Final = 1.0  # the leader only looks at `SlowFacts`, which decides when the stores are read

T = TypeVar("T")
Read = Callable[[], Awaitable[T | None]]


@dataclass(frozen=True, slots=True)
class JobRecords:
    """The functions that return the jobs' records, or None for one that is unknown."""

    snapshots: Read[Snapshots]
    scrub_time: Read[float]
    drills: Read[Drills]
    damage: Read[KnownDamage]
    integrity: Read[Integrity]

    @classmethod
    def in_stores(cls, access: StoreAccess) -> JobRecords:
        """Read each record from the stores, as a command does."""
        return cls(
            partial(read_snapshots, access, None),
            partial(read_scrub_time, access),
            partial(read_drills, access),
            partial(read_damage, access.stores, access.keyring),
            partial(read_integrity, access.stores, access.keyring),
        )

    @classmethod
    def cached(cls, facts: SlowFacts) -> JobRecords:
        """Use what a running process has read for its metrics."""
        return cls(
            _value_of(facts.snapshots),
            _value_of(facts.scrub),
            _value_of(facts.drills),
            _value_of(facts.damage),
            _value_of(facts.integrity),
        )


def _value_of(cached: Cached[Any]) -> Read[Any]:
    async def read() -> object:
        return cached.value

    return read


async def known(read: Read[T]) -> T:
    """Return a record, or raise Unavailable if it is unknown."""
    if (record := await read()) is None:
        raise Unavailable("too few stores answer", hint="see `threefold store status`")
    return record


@dataclass(frozen=True, slots=True)
class JobChecks:
    """The checks of the jobs. ``max_ages_s`` has the limits of [alerts] for the snapshot and the scrub."""

    records: JobRecords
    max_ages_s: Mapping[str, float]
    schedule: DrillSchedule | None
    clock: Clock

    def all(self) -> list[Check]:
        """List the checks."""
        check = partial(Check, every_s=_INTERVAL_S, in_status=InStatus.ALWAYS)
        of_age = partial(check, in_status=InStatus.TO_CONFIRM)  # these read every manifest
        return [
            of_age("snapshot", "snapshots are taken", self._snapshot, ("snapshot",)),
            of_age("scrub", "scrubs run", self._scrub, ("scrub",)),
            check("drill", "drills run and pass", self._drill, ("drill", "drill-failed")),
            check("damaged-pages", "a snapshot has found damaged pages", self._damage, ("damaged-pages",)),
        ]

    async def _snapshot(self) -> list[Finding]:
        """The lack of any snapshot is a reason in the state already (health/rules/protection.py)."""
        snapshots = await known(self.records.snapshots)
        found = self._of_age("snapshot", snapshots.newest(self.clock.now().timestamp()))
        return found if snapshots.times else _as_reminders(found)

    async def _scrub(self) -> list[Finding]:
        """The first scrub is overdue when the oldest snapshot is older than the limit."""
        scrubbed_at = await known(self.records.scrub_time)
        if scrubbed_at > self.clock.now().timestamp() + MAX_CLOCK_ERROR_S:
            scrubbed_at = NEVER  # a date in the future would hide that no scrub follows
        found = self._of_age("scrub", scrubbed_at)
        if not isinf(scrubbed_at):
            return found
        ages_s = map(self._age_s, (await known(self.records.snapshots)).times)
        return found if max(ages_s, default=0.0) > self.max_ages_s["scrub"] else _as_reminders(found)

    async def _drill(self) -> list[Finding]:
        if self.schedule is None:
            return []
        drills = await known(self.records.drills)
        found = faults.of_drills(drills, self.schedule, self.clock.now())
        return found if faults.uses_drills(drills, self.schedule) else _as_reminders(found)

    async def _damage(self) -> list[Finding]:
        return list(faults.of_damage(await known(self.records.damage), self.clock.now()))

    def _of_age(self, job: str, newest: float) -> list[Finding]:
        return list(faults.of_tasks({job: self._age_s(newest)}, self.max_ages_s))

    def _age_s(self, unix_time: float) -> float:
        return max(self.clock.now().timestamp() - unix_time, 0.0)


def _as_reminders(findings: list[Finding]) -> list[Finding]:
    """Turn the faults about a job that has never run into notes, which raise an alert but leave the state alone."""
    faulty = (each for each in findings if each.is_fault)
    return [replace(each, severity=Severity.NOTE, min_delay_s=max(each.min_delay_s, _INTERVAL_S)) for each in faulty]
