"""Decides which faults a system has, and when a change has lasted long enough for a message. No I/O.

A fact that is unknown gives no finding, so it neither begins nor ends a fault. Unknown protection is a fault itself.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from dataclasses import replace
from datetime import datetime
from math import isinf
from typing import Final

from threefold.health.monitor.system_condition import SystemCondition
from threefold.health.rules.judgement import Setup, missing_guard, way_out_by_sql
from threefold.health.rules.protection import Commits, remedy_of_store
from threefold.kernel.output.finding import (
    ANY_ORIGIN,
    STORES_OR_DATABASE,
    WHAT_STOPS_AN_AGENT,
    Finding,
    Origin,
    Severity,
    Trait,
)
from threefold.kernel.output.remedy import Command, Remedy
from threefold.kernel.output.words import duration, exact_duration
from threefold.protect.primary.active_site import APPLICATION_NAME, GUARD_SESSION, UNABLE_GUARD_SESSION
from threefold.protect.primary.agent_links import agent_command
from threefold.protect.primary.commit_wait import PrimaryState
from threefold.protect.reports.check_results import ERASED
from threefold.protect.reports.suspected_attack import FIRST_STEPS, IN_STORES, SUSPECTED_ATTACK
from threefold.protect.snapshot.damaged_pages import KnownDamage
from threefold.storage.quorum.store_status import NO_CREDENTIALS

_STORE: Final = "store/"
_FIRST_TASK_GRACE_S: Final = 3600.0
_GUARD_GRACE_S: Final = 15.0  # it may be starting
_ENDED_BY_A_REFILL: Final = frozenset({"store", "store-file", "protection", ERASED, "snapshot", "data-lost"})
_PLAIN_JOBS: Final = {"scrub": "check of the stored data"}


def of_protection(condition: SystemCondition, *, after_guard: bool = False) -> Finding:
    """Return the finding that says whether the database is protected.

    ``after_guard`` says that the guard has reported this fault's end. If the fault stayed open, a new one would get no
    message.
    """
    problem = condition.problem
    if problem is None:
        return Finding("protection", Severity.OK, "the database is protected again", at_once=after_guard)

    commits = condition.health.commits
    state = "the database is not protected" if problem.severity is Severity.CRITICAL else "the protection is unknown"
    if commits.nobody_can_save:
        state = f"nobody can save, and {state}"
    return Finding(
        "protection",
        problem.severity,
        f"{state}: {problem.text}",
        Remedy.of_steps(problem.remedy or Command("status"), commits.way_out),
        origin=problem.origin,
        explained_by=ANY_ORIGIN,
        blocks_commits=commits.nobody_can_save,
        traits=problem.traits,
        plain_cause=f"{state}: {problem.plain.text}",
        plain_failure=problem.plain_failure or problem.plain.text,
    )


def of_standing(reason: Finding | None, host: str) -> Finding:
    """Return the finding that the primary of ``host`` is a copy or replaced, or without a ``reason`` that it is not."""
    fault = f"not-production/{host}"
    if reason is None:
        return Finding(fault, Severity.OK, f"the database at {host} is production now")
    return Finding(
        fault,
        Severity.CRITICAL,
        f"the database at {host} is not production: {reason.text}",
        reason.remedy,
        at_once=True,
        plain_cause=f"the database at {host} is not production: {reason.plain.text}",
    )


def of_ended_standby(standby: str, primary: PrimaryState, setup: Setup) -> Finding:
    """The last message of a DRaaS server or a files agent. It has the name under which the leader ends that fault."""
    if standby == APPLICATION_NAME:
        start = setup.protect or Command("protect")
        ended = Finding(
            "protection",
            Severity.CRITICAL,
            "the protection service has ended",
            origin=Origin.SERVICE,
            plain_cause="Threefold has ended",
        )
    else:
        start = setup.files or agent_command(standby)
        ended = Finding(
            f"files-agent/{standby}",
            Severity.CRITICAL,
            f"the files agent {standby} has ended",
            origin=Origin.AGENT,
            explained_by=WHAT_STOPS_AN_AGENT,
        )
    advise = way_out_by_sql if primary.guard == UNABLE_GUARD_SESSION else setup.way_out_on
    way_out = advise(primary.manager, primary.standby_names)
    ended = replace(ended, remedy=Remedy.of_steps(Remedy("start it again: ", start), way_out), blocks_commits=True)

    if setup.limit_s is not None and primary.guard == GUARD_SESSION:
        effect = f": saves wait for {exact_duration(setup.limit_s)}, then work goes on unprotected"
        return replace(ended.within(after=effect), traits=(Trait.ENDED,))
    ended = ended.within("nobody can save: ", ", and saves wait until it runs again")
    return replace(ended, traits=(Trait.ENDED, Trait.UNGUARDED))


def of_guard(commits: Commits, setup: Setup) -> Iterator[Finding]:
    """A limit on the wait that no guard would keep."""
    if (reason := missing_guard(commits, setup)) is not None:
        yield replace(reason, min_delay_s=_GUARD_GRACE_S)
    elif commits.guard is not None:
        yield Finding("guard-absent", Severity.OK, "the wait of saves is as the settings say")


def of_stores(condition: SystemCondition, open_faults: Iterable[str]) -> Iterator[Finding]:
    problems = condition.store_problems
    if problems is None:
        return
    remedies = {each.name: remedy_of_store(each) for each in condition.stores}
    for name, problem in problems.items():
        if problem and name in condition.set_back:
            text = f"store {name} was set back to an older state, and counts again once it is refilled"
            is_attacked = any(each.kind == SUSPECTED_ATTACK for each in condition.assessment.reasons)
            remedy = FIRST_STEPS if is_attacked else "wait: Threefold refills it by itself"
            yield Finding(_STORE + name, Severity.WARNING, text, remedy, explained_by=(Origin.STORES,))
        elif problem:
            yield _unavailable_store(name, problem, remedies[name])
        else:
            yield Finding(_STORE + name, Severity.OK, f"store {name} is available again")
    for fault in open_faults:
        if fault.startswith(_STORE) and (name := fault.removeprefix(_STORE)) not in problems:
            yield Finding(fault, Severity.OK, f"store {name} is no longer one of the system's stores")


def during_attack(findings: list[Finding], reasons: Iterable[Finding]) -> list[Finding]:
    """Leave out the end of each fault that a refill can end, while an attack on the stores is suspected.

    The leader refills an emptied store, but the attacker still has the site's keys.
    """
    if not any(each.id.startswith(IN_STORES) for each in reasons):
        return findings
    return [each for each in findings if each.is_fault or each.kind not in _ENDED_BY_A_REFILL]


def _unavailable_store(name: str, problem: str, remedy: str) -> Finding:
    """Report a store that does not count for commits. ``problem`` is its error, as the leader reports it."""
    if NO_CREDENTIALS in problem:
        replace_it = Remedy("if it is lost, run ", Command("store replace", name, "URL").quoted)
        remedy = Remedy(replace_it, ". Otherwise ", Command("store status").quoted, " says how to give its key")
    return Finding(
        _STORE + name,
        Severity.WARNING,
        f"store {name} is unavailable: {problem}",
        remedy,
        explained_by=(Origin.STORES,),
        failed_stores=(name,),
        plain_cause=f"store {name} is unavailable: {problem}",
    )


def of_job_age(job: str, age_s: float, limit_s: float, command: str) -> Finding:
    """Say whether a snapshot, a scrub or a drill is overdue. A new system has some time for its first one.

    ``age_s`` is that of the newest one, and infinite if there is none. ``command`` runs the job.
    """

    def finding(severity: Severity, before: str, after: str) -> Finding:
        remedy = "" if severity is Severity.OK else command
        return Finding(job, severity, job, remedy, plain_cause=_PLAIN_JOBS.get(job, "")).extended(before, after)

    if not limit_s:
        return finding(Severity.OK, "the age of the newest ", " is no longer checked")
    if isinf(age_s):
        never = finding(Severity.WARNING, "no ", " is recorded")
        return replace(never, min_delay_s=min(limit_s, _FIRST_TASK_GRACE_S), traits=(Trait.NEVER_DONE,))
    if age_s > limit_s:
        overdue = finding(Severity.WARNING, "a ", f" is overdue: the newest is {duration(age_s)} old")
        return replace(overdue, explained_by=STORES_OR_DATABASE if job == "snapshot" else ())
    return finding(Severity.OK, "the newest ", f" is {duration(age_s)} old")


def of_damage(damage: KnownDamage, now: datetime) -> Iterator[Finding]:
    """The fault lasts until a snapshot has read the files again, or they are gone."""
    if damage.servers:
        cause = "; ".join(each.text for each in damage.servers)
        age = now - min(datetime.fromisoformat(each.since) for each in damage.servers)
        yield Finding(
            "damaged-pages", Severity.WARNING, cause, damage.servers[0].hint, since_s=max(age.total_seconds(), 0)
        )
    else:
        yield Finding("damaged-pages", Severity.OK, "the newest snapshot found no damaged page")


def of_upgrade(age_s: float | None, limit_s: float) -> Iterator[Finding]:
    """A forgotten `threefold upgrade finish`. ``age_s``: 0 if no upgrade is in progress."""
    if age_s is None:
        return
    if 0 < limit_s < age_s:
        text = f"automatic fail-over is paused: an upgrade of PostgreSQL began {duration(age_s)} ago"
        yield Finding("upgrade", Severity.WARNING, text, Command("upgrade check"))
    else:
        yield Finding(
            "upgrade", Severity.OK, f"the upgrade of PostgreSQL is {'no longer overdue' if age_s else 'finished'}"
        )


class Debouncer:
    """Tracks since when each fault has been present, or absent, without interruption. Times are monotonic."""

    def __init__(self) -> None:
        self._since: dict[tuple[str, bool], float] = {}

    def lasting(self, findings: Iterable[Finding], now: float, delay_s: float) -> dict[Finding, float]:
        """Record the current findings. Returns those that have lasted for the delay, with their start."""
        starts = {each: self._since.get((each.id, each.is_fault), now) for each in findings}
        self._since = {(each.id, each.is_fault): start for each, start in starts.items()}
        return {
            each: start
            for each, start in starts.items()
            if each.at_once or now - start >= max(delay_s, each.min_delay_s)
        }
