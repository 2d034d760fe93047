"""Completes a status with the judgement of all that the collector (collector.py) has observed."""

from __future__ import annotations

import socket
from collections.abc import Sequence
from dataclasses import replace
from typing import Final

from threefold.health.checks.processes import OUTDATED
from threefold.health.health_feature import HealthFeatures
from threefold.health.rules.failed_starts import with_agents_failure
from threefold.health.rules.files_condition import with_lost_data
from threefold.health.rules.health_settings import setup_of
from threefold.health.rules.judgement import Core, Surroundings, judge
from threefold.health.rules.protection import Assessment, Protection
from threefold.health.status.status_checks import ApplicationsSeen, without_measured
from threefold.health.status.system_status import ProtectionStatus
from threefold.kernel.output.finding import Finding
from threefold.protect.applications.known_applications import lacking_files
from threefold.protect.files.wiring.files_rows import coverage_of
from threefold.protect.reports.leader_beacon import LeaderStatus
from threefold.protect.reports.store_memory import recall, survival_of
from threefold.settings.sections.sections import Settings

UNJUDGED: Final = Assessment(Protection.UNKNOWN, False, ())


def concluded(
    status: ProtectionStatus,
    core: Core,
    findings: Sequence[Finding],
    seen: ApplicationsSeen,
    settings: Settings,
    features: HealthFeatures,
    *,
    recognises: bool,
    erased: Finding | None = None,
) -> ProtectionStatus:
    """Add the state and its reasons. With ``recognises``, the status also names the applications without [[files]]."""
    files = tuple(with_agents_failure(each, core.failures, core.commits) for each in status.files)
    status = replace(status, files=files)
    coverage = coverage_of(settings.files, settings.system.accept)
    left_out = (*coverage.forgotten_sets(status.stored_sets or ()), *seen.gaps)
    faults = without_measured(
        findings, seen, knows_sets=status.stored_sets is not None, sees_folders=not is_elsewhere(status.leader)
    )
    of_features = [finding for each in features.each for finding in each.faults(settings, status)]
    around = Surroundings(
        setup=setup_of(settings),
        faults=[*of_features, *(_without_harmful_restart(each, core) for each in faults)],
        files=status.files,
        losses=status.losses if status.leader else (),
        hosts=status.hosts,
        copy=status.source,
        left_out=left_out,
        accept=settings.system.accept,
        erased=erased,
    )
    health = judge(core, around)
    return replace(
        status,
        assessment=health.whole,
        database=health.database,
        files=tuple(with_lost_data(each, health.whole.reasons) for each in status.files),
        accepted=health.accepted,
        acceptable=health.acceptable,
        notes=health.notes,
        left_out=left_out,
        applications=lacking_files(seen.applications, coverage.sets) if recognises else (),
        files_notes=seen.notes,
        survival=survival_of(settings, (status.leader and status.leader.keeping) or recall(settings).keeping),
    )


def _without_harmful_restart(finding: Finding, core: Core) -> Finding:
    """Advise against a restart for changed settings with which this process cannot use a store."""
    failing = [each.name for each in core.stores if not each.answers and f"store {each.name}" in finding.names]
    if finding.kind != OUTDATED or not failing:
        return finding
    remedy = f"do not restart before `threefold check` accepts the changed settings of {' and '.join(failing)}"
    return replace(finding, remedy=remedy)


def is_elsewhere(leader: LeaderStatus | None) -> bool:
    """Decide whether the leader runs on another host than this process."""
    return leader is not None and leader.host != socket.gethostname()
