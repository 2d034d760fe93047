"""The metrics of a protected system (docs/reference/metrics.md)."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from datetime import datetime

from threefold.health.facts.fact_cache import FactCache
from threefold.health.facts.fact_table import SCRUB_TIME, SLOT_BYTES, SNAPSHOTS, UPGRADE, upgrade_age_s
from threefold.health.facts.store_access import StoreAccess
from threefold.health.monitor.system_condition import SystemCondition
from threefold.health.rules.protection import Protection
from threefold.kernel.output.metrics import Metric, Sample
from threefold.protect.reports.leader_beacon import LeaderStatus
from threefold.protect.reports.leader_feed import LeaderFeed
from threefold.protect.reports.line_report import LineReport
from threefold.recover.estimate.current_estimate import ReportedFiles, outlook_of, snapshots_of
from threefold.recover.estimate.estimate import Rates

_TASKS = {"snapshot": "snapshot", "scrub": "complete scrub"}

PROTECTED = Metric(
    "threefold_protected",
    "1 only if each confirmed commit was measured to be on two stores, whatever the files and earlier losses. It is"
    " never 1 with async durability. With a managed PostgreSQL, it concerns the commits of the copy.",
)
STATE = Metric(
    "threefold_protection_state", "By `state`: 1 for the current state of `threefold status`, 0 for the others."
)
FINDING = Metric(
    "threefold_finding", "1 for each finding that `threefold status` gives as a reason, by `id` and `severity`."
)
NOBODY_CAN_SAVE = Metric("threefold_nobody_can_save", "1 if it was measured that no commit returns.")
GOES_ON = Metric("threefold_guard_standing_in", "1 while the guard confirms commits without the stores.")
UNPROTECTED = Metric("threefold_unprotected_seconds_total", "Time in the states unprotected and unknown.", "counter")
UNPROTECTED_FOR = Metric("threefold_unprotected_for_seconds", "How long the state has been unprotected or unknown.")
LEADER = Metric("threefold_leader", "1 if this process is the leading protection service.")
COMMIT_WAIT = Metric(
    "threefold_commit_wait_seconds",
    "Leader only: time from receiving WAL until two stores have it. Commits that arrive together count once.",
    "histogram",
)
UNSETTLED_AGE = Metric(
    "threefold_unsettled_age_seconds", "Leader only: age of the oldest received WAL that two stores lack."
)
LINE_BACKLOG = Metric(
    "threefold_line_backlog_bytes", "Leader only: what has to cross a full line until two stores have all WAL."
)
LINE_RATE = Metric(
    "threefold_line_bytes_per_second",
    "Leader only: rate of the line to the stores, if it was busy within the last hour.",
)
LINE_NEED = Metric(
    "threefold_line_needed_bytes_per_second",
    "Leader only: rate that all copies of the WAL need on average, if it is known.",
)
STORE_UP = Metric("threefold_store_up", "By `store`: 1 if it accepts the leader's writes and counts for commits.")
STORE_BEHIND = Metric(
    "threefold_store_behind_bytes", "Leader only, by `store`: size of this epoch's log objects that it lacks."
)
STORE_WRITE = Metric(
    "threefold_store_write_seconds",
    "Leader only, by `store`: duration of successful writes of up to 256 KiB.",
    "histogram",
)
STORE_ERRORS = Metric("threefold_store_errors_total", "Leader only, by `store`: requests that failed.", "counter")
SLOT = Metric("threefold_slot_retained_bytes", "WAL that the primary keeps for the replication slot.")
OLDEST = Metric(
    "threefold_oldest_recoverable_timestamp_seconds", "Unix time of the oldest snapshot, which can be a single moment."
)
RECOVERY = Metric(
    "threefold_recovery_estimate_seconds",
    "Leader only: estimated time of a recovery from the stores, until people work.",
)
AGES = {
    task: Metric(f"threefold_{task}_age_seconds", f"Age of the newest {what}; +Inf: none.")
    for task, what in _TASKS.items()
}
MAX_AGES = {
    task: Metric(f"threefold_{task}_max_age_seconds", f"The age at which a {task} is overdue; 0: never.")
    for task in _TASKS
}
UPGRADE_AGE = Metric(
    "threefold_upgrade_age_seconds", "How long an upgrade of PostgreSQL has paused fail-over; 0 without an upgrade."
)
UPGRADE_MAX_AGE = Metric("threefold_upgrade_max_age_seconds", "The setting `[alerts] max_upgrade_age`; 0: no limit.")
FAILING_CHANNELS = Metric(
    "threefold_alert_receivers_failing", "Receivers that do not accept a message about a fault, or the heartbeat."
)


def of_condition(condition: SystemCondition) -> Iterator[Sample]:
    yield PROTECTED.of(condition.health.commits.protected)
    if condition.store_problems is not None:  # without a leader's report, both are unknown
        yield NOBODY_CAN_SAVE.of(condition.assessment.nobody_can_save)
        yield GOES_ON.of(condition.assessment.goes_on)
    for state in Protection:
        yield STATE.of(state is condition.assessment.protection, state=state.value)
    for each in {each.id: each for each in reversed(condition.assessment.reasons)}.values():
        yield FINDING.of(1, id=each.id, severity=each.severity.value)
    for name, problem in (condition.store_problems or {}).items():
        yield STORE_UP.of(not problem, store=name)


def of_leader(feed: LeaderFeed, access: StoreAccess | None, now: float) -> Iterator[Sample]:
    leads = feed.leads(now)
    status = feed.status
    yield LEADER.of(leads)
    if not leads or access is None or status is None:
        return
    yield COMMIT_WAIT.of(feed.commit_wait)
    yield UNSETTLED_AGE.of(status.rpo_seconds)
    line = status.line or LineReport()
    yield LINE_BACKLOG.of(line.awaited_bytes)
    yield LINE_RATE.of(line.rate or None)
    yield LINE_NEED.of(line.average_need or None)
    for name in access.stores:
        yield STORE_BEHIND.of(feed.behind_bytes.get(name), store=name)
        yield STORE_WRITE.of(access.health.write_seconds(name), store=name)
        yield STORE_ERRORS.of(access.health.failures(name), store=name)


def of_recovery(leader: LeaderStatus, facts: FactCache, files: ReportedFiles, rates: Rates | None) -> Iterator[Sample]:
    """Estimate a recovery. A number cannot say what it leaves out, so it is absent while a part is unknown."""
    snapshots = facts.value(SNAPSHOTS)
    if snapshots and rates and not files.unknown:
        outlook = outlook_of(snapshots_of(leader, snapshots.summaries), leader.settled, files, rates)
        yield RECOVERY.of(outlook.seconds.total if outlook else None)


def of_facts(facts: FactCache, max_ages_s: Mapping[str, float], now: datetime) -> Iterator[Sample]:
    """Yield the metrics of the slot, the snapshots, the scrubs and an upgrade. An unknown fact has no value."""
    snapshots = facts.value(SNAPSHOTS)
    yield SLOT.of(facts.value(SLOT_BYTES))
    yield OLDEST.of(min(snapshots.times, default=None) if snapshots else None)
    yield UPGRADE_AGE.of(upgrade_age_s(facts.value(UPGRADE), now))
    yield UPGRADE_MAX_AGE.of(max_ages_s.get("upgrade"))

    newest = {"snapshot": snapshots.newest(now.timestamp()) if snapshots else None, "scrub": facts.value(SCRUB_TIME)}
    for task, at in newest.items():
        yield AGES[task].of(None if at is None else max(now.timestamp() - at, 0.0))
        yield MAX_AGES[task].of(max_ages_s.get(task))
