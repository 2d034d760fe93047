"""The checks give their findings exactly the severities that their entries describe for the manual."""

import inspect
import re
from collections.abc import Iterable
from datetime import UTC, datetime
from itertools import product

import pytest
from tools.manual.findings import default_checks

from threefold.features.calls import calls_health
from threefold.features.desk_feed import desk_health
from threefold.features.drill import drill_health
from threefold.health.checks import (
    access_rules,
    changed_order,
    clock_check,
    conditional_create,
    disks,
    earlier_units,
    forecast,
    printed_sheet,
    processes,
    receivers,
    replica_order,
    store_files,
    store_requirements,
    store_room,
    unlogged,
)
from threefold.health.monitor import faults
from threefold.health.requirements import rules
from threefold.kernel.output.finding import Finding, Severity
from threefold.kernel.protocols.desk_protocol import DeskState
from threefold.protect.applications import left_out
from threefold.protect.reports import line_report, lost_data, survival, suspected_attack
from threefold.protect.reports.check_results import is_within, updated
from threefold.upkeep.lost_data.integrity_findings import integrity_findings

FINDING_KINDS = {kind: described for check in default_checks() for kind, described in check.kinds.items()}

# The code that makes each kind. Its source is read, so that a severity counts even if no test reaches its branch.
MAKERS = {
    access_rules: ["rules-unread"],
    changed_order: ["sort-order-changed"],
    clock_check: ["clock"],
    suspected_attack: ["suspected-attack/stores"],
    survival.reductions: ["keeping-reduced"],
    conditional_create: ["store-create-once"],
    desk_health._age_of_feed: ["desk-feed"],
    desk_health._at_site: ["desk-feed"],
    desk_health._away: ["desk-away"],
    desk_health.check_mail: ["desk-mail"],
    desk_health.check_sign_ins: ["desk-sign-ins"],
    disks: ["own-disk", "primary-disk"],
    drill_health._of_failed_drill: ["drill-failed"],
    earlier_units: ["units-outdated"],
    faults.of_damage: ["damaged-pages"],
    faults.of_job_age: ["snapshot", "scrub", "drill"],
    forecast: ["role", "slots", "certificate"],
    left_out: ["left-out/database", "left-out/folder", "left-out/keys", "left-out/elsewhere", "left-out/set"],
    line_report.too_slow: ["line-slow"],
    printed_sheet: ["sheet-outdated"],
    processes: ["store-key", "settings-outdated", "settings-unusable"],
    receivers: ["alerts", "alerts-unreachable"],
    replica_order: ["sort-order"],
    store_requirements._lock_severity: ["lock"],
    calls_health.check_calls: ["calls"],
    rules._safety_of_pages: ["fsync", "full-page-writes"],
    rules._contents: ["invalid-indexes"],
    store_files: ["store-file"],
    store_room: ["store-room"],
    unlogged: ["unlogged-tables"],
}


def named_in_the_source() -> Iterable[Finding]:
    """Yield a finding for each severity that the maker of a kind names."""
    for maker, kinds in MAKERS.items():
        names = re.findall(r"\bSeverity\.([A-Z]+)\b", inspect.getsource(maker))
        yield from (Finding(kind, Severity[name], "") for kind, name in product(kinds, names))


def of_lost_data() -> Iterable[Finding]:
    """One function gives these kinds different severities, so it is run for each case."""
    subjects = ["database", "other", "files/kept", "files/former", "store/S1", "run/scrub", "run/verify"]
    gone = (lost_data.LostPart("", "", "a pack is lost"),)
    for subject, current, has_fallback, found_by in product(subjects, ["", "lost"], [False, True], ["scrub", "verify"]):
        damage = lost_data.Damage(current, gone, found_by=found_by, has_fallback=has_fallback)
        yield from integrity_findings(lost_data.Integrity({subject: damage}), ["kept"], ["S1"])


def at_the_desk() -> Iterable[Finding]:
    """The same holds for the findings of an emergency desk about its site."""
    for system, is_silent in product(["", "shop"], [False, True]):
        yield from desk_health._at_desk(DeskState(system, is_silent=is_silent), "", datetime.now(UTC))


@pytest.fixture(scope="module")
def shown() -> list[Finding]:
    """The findings as the running system shows them, which lowers a failed requirement to a warning."""
    made = [*named_in_the_source(), *of_lost_data(), *at_the_desk()]
    kept = (each for check, finding in product(default_checks(), made) for each in updated(check, (), [finding]))
    return [each for each in kept if each.severity is not Severity.OK]


@pytest.mark.parametrize("kind", FINDING_KINDS)
def test_a_check_reports_exactly_the_described_severities(kind: str, shown: list[Finding]) -> None:
    reported = {each.severity for each in shown if is_within(each.id, [kind])}
    assert reported == set(FINDING_KINDS[kind].severities), (
        "correct the entry of its check, or add a new kind to MAKERS"
    )
