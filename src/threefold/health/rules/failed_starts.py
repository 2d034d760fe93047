"""Puts the error with which a server on this machine has ended in front of its consequences. Pure."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import replace
from typing import Final

from threefold.health.rules.protection import Assessment, Commits, LeaderSeen, Protection
from threefold.kernel.output.finding import Finding, Origin, Severity, Trait
from threefold.kernel.output.plain_terms import plain_terms
from threefold.protect.primary.active_site import APPLICATION_NAME
from threefold.protect.reports.start_failure import GUARD, StartFailure

_SAME_END_S: Final = 60.0  # a failing DRaaS server writes its last beacon just before it ends


def with_failed_starts(
    assessment: Assessment, failures: Sequence[StartFailure], commits: Commits, leader: LeaderSeen | None
) -> Assessment:
    """Begin with the errors of the DRaaS server and the files agents that still do not work.

    The DRaaS server's error replaces the reason that it is stopped, silent or starting.
    """
    failed = {each.id: each for each in reversed(list(_findings(failures, commits, leader)))}
    if not failed:
        return assessment
    first = sorted(failed.values(), key=lambda each: each.origin is not Origin.SERVICE)
    others = (each for each in assessment.reasons if each.id not in failed)
    return replace(assessment, protection=Protection.UNPROTECTED, protected=False, reasons=(*first, *others))


def with_guards_failure(absent: Finding | None, failures: Sequence[StartFailure]) -> Finding | None:
    """Add its cause to the finding that no guard is connected."""
    failure = next((each for each in failures if each.process == GUARD), None)
    if absent is None or failure is None:
        return absent
    return replace(
        absent,
        cause=f"{absent.cause}, because it failed: {failure.message}",
        plain_cause=f"{absent.plain.cause}, because it failed: {plain_terms(failure.message)}",
        remedy=failure.hint or absent.remedy,
    )


def _findings(failures: Sequence[StartFailure], commits: Commits, leader: LeaderSeen | None) -> Iterator[Finding]:
    """Yield a finding for each failure that nothing newer has made obsolete."""
    for each in failures:
        if each.process == APPLICATION_NAME and not _has_led_since(leader, each):
            yield _finding("leader", "the DRaaS server", "Threefold", each, Origin.SERVICE)
        elif each.process not in {APPLICATION_NAME, GUARD} and _is_absent(each.process, commits):
            agent = f"the files agent {each.process}"
            yield _finding(f"files-agent/{each.process}", agent, agent, each, Origin.AGENT)


def _finding(name: str, subject: str, plain_subject: str, failure: StartFailure, origin: Origin) -> Finding:
    return Finding(
        name,
        Severity.CRITICAL,
        f"{subject} failed: {failure.message}",
        failure.hint or "see its log",
        since_s=failure.age_s,
        origin=origin,
        traits=(Trait.ENDED,),
        plain_cause=f"{plain_subject} failed: {plain_terms(failure.message)}",
    )


def _has_led_since(leader: LeaderSeen | None, failure: StartFailure) -> bool:
    """Decide whether a DRaaS server runs, or has reported well after the failure, such as one on another host."""
    if leader is None:
        return False
    return leader.lives or (leader.age_s is not None and leader.age_s < failure.age_s - _SAME_END_S)


def _is_absent(agent: str, commits: Commits) -> bool:
    """Decide whether the primary was seen without this files agent."""
    return commits.agents is not None and all(each.name != agent for each in commits.agents)
