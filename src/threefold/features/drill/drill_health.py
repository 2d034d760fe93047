"""What the drills add to the health of a system: whether one has failed or is overdue, and the speeds of a recovery."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from datetime import UTC, datetime
from functools import partial
from typing import TYPE_CHECKING, Final

from threefold.features.drill.reports.drill_schedule import DrillHistory, DrillSchedule, Due, day_of
from threefold.features.drill.reports.report_words import reservation
from threefold.features.drill.reports.stored_reports import StoredReports
from threefold.features.drill.reports_wiring import schedule_of
from threefold.health.checks.job_checks import JOB_INTERVAL_S, as_reminders
from threefold.health.facts.fact_cache import Fact, KnownFacts, StoredFact, known
from threefold.health.facts.fact_table import NEVER, newest_time
from threefold.health.facts.store_access import StoreAccess
from threefold.health.health_feature import HealthFeature
from threefold.health.monitor.faults import of_job_age
from threefold.health.status.status_lines import LineScope, SetupItem, StatusLine, Tone
from threefold.kernel.output.finding import Finding, Severity
from threefold.kernel.output.metrics import Metric, Sample
from threefold.kernel.output.remedy import Command, Remedy
from threefold.protect.reports.check_results import Check, FindingKind, InStatus
from threefold.recover.estimate.estimate import Rates
from threefold.settings.sections.sections import Settings
from threefold.storage.traffic.traffic_recorder import counts_beacon

if TYPE_CHECKING:  # a sentinel loads neither the checks nor the status
    from threefold.health.checks.context import Context
    from threefold.health.status.system_status import ProtectionStatus, SystemStatus

AGE: Final = Metric(
    "threefold_drill_age_seconds", "Age of the newest passed drill or `threefold recover --start`; +Inf: none."
)
MAX_AGE: Final = Metric("threefold_drill_max_age_seconds", "The age at which a drill is overdue; 0: never.")
FAILED: Final = Metric("threefold_drill_failed", "1 if a drill has failed, and none has passed since.")


@dataclass(frozen=True, slots=True)
class DrillEvidence:
    """The evidence that a recovery works: the drills, and the last real recovery.

    ``recovered`` is the Unix time at which `threefold recover --start` last succeeded.
    """

    history: DrillHistory
    recovered: float

    @property
    def proven(self) -> float:
        """The Unix time of the newest passed drill or recovery."""
        return max(self.recovered, self.history.passed.began.timestamp() if self.history.passed else NEVER)

    @property
    def proven_at(self) -> datetime | None:
        return None if self.proven == NEVER else datetime.fromtimestamp(self.proven, UTC)

    def age_s(self, now: datetime) -> float:
        """Return the age of the newest passed drill or recovery, which is infinite if there is none."""
        return max(now.timestamp() - self.proven, 0.0)


@dataclass(frozen=True, slots=True)
class DrillStatus:
    """The drills in a status. A system that has neither run nor scheduled a drill has no ``faults``."""

    history: DrillHistory
    due: Due
    faults: tuple[Finding, ...]


async def _read_evidence(access: StoreAccess) -> DrillEvidence | None:
    """Read the history of the drills and the time of the last recovery from the stores.

    Returns None if that time is unknown. Raises Unavailable.
    """
    counts = counts_beacon("recover")
    recovered = await newest_time(access, counts, lambda record: [each.at for each in record.recovered])
    if recovered is None:
        return None
    return DrillEvidence(await StoredReports(access.stores, access.keyring, access.clock).history(), recovered)


# A drill can end long after it has woken the leader, so an idle leader reads this as often as a busy one.
DRILLS: Final[StoredFact[DrillEvidence | None]] = Fact(name="drills", read=_read_evidence, after_error=lambda _: None)


class DrillHealth(HealthFeature):
    facts = (DRILLS,)
    checks_after = "scrub"
    json_after = "hosts"

    def checks(self, context: Context) -> list[Check]:
        return [
            Check(
                name="drill",
                question="drills run and pass",
                run=partial(_check_drills, context),
                kinds={
                    "drill": FindingKind("A drill is overdue."),
                    "drill-failed": FindingKind("A drill has failed, and none has passed since."),
                },
                every_s=JOB_INTERVAL_S,
                in_status=InStatus.ALWAYS,
            ),
        ]

    def details(self, settings: Settings, known: KnownFacts, now: datetime) -> list[DrillStatus]:
        drills = known(DRILLS)
        if drills is None:
            return []
        schedule = schedule_of(settings)
        findings = _findings(drills, schedule, now) if _are_used(drills, schedule) else []
        faults = tuple(each for each in findings if each.is_fault)
        return [DrillStatus(drills.history, schedule.due(drills.history, now), faults)]

    def json_fields(self, whole: SystemStatus) -> dict[str, object]:
        drills = whole.protection.detail(DrillStatus)
        if drills is None:
            return {"drills": None}
        passed = drills.history.passed
        record = {
            "last_passed": passed and passed.began_at,
            "deviations": passed and passed.deviations,
            "next_due": day_of(drills.due.next_due),
            "overdue": any(each.id == "drill" for each in drills.faults),
            "failed": drills.history.failed is not None,
        }
        return {"drills": record}

    def recovery_lines(self, whole: SystemStatus, scope: LineScope) -> list[StatusLine]:
        drills = whole.protection.detail(DrillStatus)
        has_room = scope.with_routine and whole.protection.assessment.holds  # an outage is more urgent
        return drill_lines(drills) if drills and (has_room or not scope.is_brief) else []

    def setup_items(self, status: ProtectionStatus | None, option: str) -> list[SetupItem]:
        drills = status.detail(DrillStatus) if status else None
        return [setup_item(drills.history if drills else None, option)]

    def samples(self, settings: Settings, known: KnownFacts, now: datetime) -> Iterator[Sample]:
        drills = known(DRILLS)
        yield FAILED.of(drills.history.failed is not None if drills else None)
        yield AGE.of(drills.age_s(now) if drills else None)
        yield MAX_AGE.of(schedule_of(settings).max_age_s(drills.proven_at if drills else None, now))


def measured_rates(known: KnownFacts) -> Rates | None:
    """Return the speeds of a recovery as far as drills have measured them, or None if the drills are unknown."""
    drills = known(DRILLS)
    return drills.history.rates if drills else None


def drill_faults(status: ProtectionStatus) -> tuple[Finding, ...]:
    """Return that a drill has failed or is overdue, unless the settings accept it."""
    drills = status.detail(DrillStatus)
    accepted = {each.id for each in status.accepted}
    return tuple(each for each in drills.faults if each.id not in accepted) if drills else ()


def drill_lines(drills: DrillStatus) -> list[StatusLine]:
    """Describe the last passed drill. A failed or overdue one is a finding instead."""
    if drills.faults:
        return []
    if (passed := drills.history.passed) is None:
        return [StatusLine(Tone.UNKNOWN, "No drill has passed yet. To prove the recovery: threefold drill run")]
    return [
        StatusLine(Tone.GOOD, f"Last drill passed on {day_of(passed.began)}{reservation(passed)}. {drills.due.text}")
    ]


def setup_item(drills: DrillHistory | None, option: str) -> SetupItem:
    """Say in the list of things to do whether a drill has passed. ``drills`` is None if the stores did not answer."""
    done: bool | None = False
    if drills is None:
        done = None
        text = "The reports of the drills could not be read from the stores."
    elif drills.failed is not None:
        text = f"The drill of {day_of(drills.failed.began)} failed."
    elif drills.passed is not None:
        done = True
        text = f"A test recovery passed on {day_of(drills.passed.began)}."
    else:
        text = "No recovery has been tested yet. The schedule runs the first drill at night."
    command = "" if done else f"threefold drill run {option}"
    return SetupItem(
        key="drill", title="A drill has passed", done=done, text=text, command=command, page="docs/tutorial/rehearse.md"
    )


async def _check_drills(context: Context) -> list[Finding]:
    drills = await known(context.read_fact, DRILLS)
    schedule = schedule_of(context.settings)
    found = _findings(drills, schedule, context.parts.clock.now())
    return found if _are_used(drills, schedule) else as_reminders(found)


def _are_used(drills: DrillEvidence, schedule: DrillSchedule) -> bool:
    """Decide whether the system has ever run or scheduled a drill."""
    return bool(drills.history.passed or drills.history.attempts or schedule.next_due)


def _findings(drills: DrillEvidence, schedule: DrillSchedule, now: datetime) -> list[Finding]:
    """Return the findings that say whether the newest drill has failed, and whether one is overdue."""
    limit_s = schedule.max_age_s(drills.proven_at, now)
    return [*_of_failed_drill(drills), of_job_age("drill", drills.age_s(now), limit_s, Command("drill run"))]


def _of_failed_drill(drills: DrillEvidence) -> Iterator[Finding]:
    """The fault lasts until a drill passes."""
    if failed := drills.history.failed:
        text = f"a drill failed: report {failed.number} of {failed.began:%Y-%m-%d}, at step {failed.failure}"
        yield Finding("drill-failed", Severity.WARNING, text, Remedy("correct the cause, then: ", Command("drill run")))
    elif drills.history.passed:
        yield Finding("drill-failed", Severity.OK, "the newest drill passed")
