"""Names the error with which a server on this machine has ended, where a finding reports its absence. Pure."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from typing import Final

from threefold.health.rules.files_condition import SetCondition, absent_agent
from threefold.health.rules.protection import Assessment, Commits, LeaderSeen, Protection, about_server
from threefold.kernel.output.finding import Finding, Origin, Severity, Trait
from threefold.protect.primary.active_site import APPLICATION_NAME
from threefold.protect.reports.start_failure import GUARD, StartFailure

_SEE_LOG: Final = "see its log"
_SAME_END_S: Final = 60.0  # a failing DRaaS server writes its last beacon just before it ends


def with_servers_failure(
    assessment: Assessment, failures: Sequence[StartFailure], leader: LeaderSeen | None, commits: Commits
) -> Assessment:
    """Begin with the error of a DRaaS server that does not work yet, in place of "stopped", "silent" or "starting"."""
    failure = _failure_of(APPLICATION_NAME, failures)
    if failure is None or _has_led_since(leader, failure):
        return assessment
    # A DRaaS server on another machine may have led for long, unseen. So an old error only explains a measured fault.
    if assessment.protected or (not failure.is_recent and assessment.protection is not Protection.UNPROTECTED):
        return assessment
    failed = about_server(
        Severity.CRITICAL,
        f"failed: {failure.message}",
        failure.hint or _SEE_LOG,
        since_s=failure.age_s,
        origin=Origin.SERVICE,
        traits=(Trait.ENDED,),
    )
    failed = replace(failed, plain_cause=f"Threefold failed: {failure.message}")
    others = [each for each in assessment.reasons if each.id != failed.id]
    if commits.is_login_refused and commits.error == failure.message:  # PostgreSQL works, and there is one cause
        others = [
            replace(each, origin=None, explained_by=(Origin.SERVICE,)) if each.id == "primary" else each
            for each in others
        ]
    return Assessment(Protection.UNPROTECTED, False, (failed, *others))


def with_agents_failure(files: SetCondition, failures: Sequence[StartFailure], commits: Commits) -> SetCondition:
    """Name the error of a set's absent agent, in place of "stopped" or "not connected"."""
    standby = files.wanted.standby
    failure = _failure_of(standby, failures)
    if failure is None or files.runs is not False:
        return files
    if commits.problems and commits.since_s is not None and commits.since_s < failure.age_s - _SAME_END_S:
        return files  # an agent has worked since
    agent = f"the files agent {standby}"
    failed = absent_agent(standby, f"{agent} failed: {failure.message}", failure.hint or _SEE_LOG)
    return replace(
        files, faults={kind: failed if each.id == failed.id else each for kind, each in files.faults.items()}
    )


def with_guards_failure(absent: Finding | None, failures: Sequence[StartFailure]) -> Finding | None:
    """Add its cause to the finding that no guard is connected."""
    failure = _failure_of(GUARD, failures)
    if absent is None or failure is None or not failure.is_recent:
        return absent
    return replace(
        absent,
        cause=f"{absent.cause}, because it failed: {failure.message}",
        plain_cause=f"{absent.plain.cause}, because it failed: {failure.message}",
        remedy=failure.hint or absent.remedy,
    )


def _failure_of(process: str, failures: Sequence[StartFailure]) -> StartFailure | None:
    return next((each for each in failures if each.process == process), None)


def _has_led_since(leader: LeaderSeen | None, failure: StartFailure) -> bool:
    """Decide whether a DRaaS server runs, or has reported well after the failure, such as one on another host."""
    if leader is None:
        return False
    return leader.lives or (leader.age_s is not None and leader.age_s < failure.age_s - _SAME_END_S)
