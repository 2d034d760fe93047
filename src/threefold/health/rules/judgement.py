"""Judges the health of a system: its state, and the reasons in their order. Pure.

`threefold status`, its ``--check``, the metrics, the alerts, the console and the CRM's indicator all show this result.
Their collectors only observe: health/status/collector.py asks once, and health/monitor/system_monitor.py
keeps what a running process has seen. The rules for one subject are in protection.py, files_condition.py,
protect/applications/left_out.py, protect/reports/lost_commits.py and health/checks/forecast.py; this module combines
them.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Iterator, Sequence
from dataclasses import dataclass, replace
from typing import Final, Protocol

from threefold.health.rules.files_condition import SetCondition, with_files
from threefold.health.rules.full_line import current_line, line_finding, without_busy_agents, without_planned_lag
from threefold.health.rules.protection import (
    TAKES_NO_REPORTS,
    Assessment,
    Commits,
    LeaderSeen,
    Protection,
    StoreSeen,
    assess,
    state_of,
)
from threefold.kernel.majority import QUORUM
from threefold.kernel.output.finding import Finding, Phrase, Severity, gravest_first
from threefold.kernel.output.words import exact_duration
from threefold.postgres.host_choice import HostState, conflict
from threefold.protect.applications.acceptance import accepts
from threefold.protect.applications.left_out import LEFT_OUT, LeftOut
from threefold.protect.primary.active_site import GUARD_SESSION
from threefold.protect.primary.commit_wait import GOES_ON, START_OTHER, WAIT, Effect, effect_of, guard_stands_in
from threefold.protect.reports.lost_commits import Loss, loss_reasons

_WAITING_S: Final = 2.0  # after a wait this long while another fault exists, commits are reported as waiting
_PROTECT: Final = re.compile(r"threefold protect(?! --)")
_FILES_AGENT: Final = re.compile(r"threefold files run(?: --standby \w+)?")
_UNKNOWN_LOSSES: Final = Finding(
    "loss-unknown",
    Severity.UNKNOWN,
    f"unknown whether the primary lacks confirmed commits: {Phrase.CANNOT_READ} the earlier parts of the log",
    "threefold list",
)


class Copy(Protocol):
    """The copy of a managed database (features/managed_database/assessment.py)."""

    def added_to(self, of_copy: Assessment) -> Assessment:
        """Extend the assessment of the local copy by how well that copy follows its managed source."""


@dataclass(frozen=True, slots=True)
class Setup:
    """The user's choices that the advice depends on: the limit of the wait, and the commands to name in hints.

    ``limit_s`` is [system] max_wait, and None for "forever". ``protect`` and ``files`` are the commands that start the
    DRaaS server and the files agent; "" means their own verbs. ``go_on`` is "" if the settings exclude a guard.
    ``has_spool`` says that [failover] without_quorum is "spool".
    """

    limit_s: float | None = None
    protect: str = ""
    files: str = ""
    guard: str = "threefold guard"
    go_on: str = "threefold guard --now"
    release: str = "threefold down --release"
    has_spool: bool = False

    @property
    def way_out(self) -> str:
        """Return the advice for waiting commits: the commands that suspend the protection, or end it."""
        go_on = f"to go on unprotected until the protection is back: {self.go_on}\n" if self.go_on else ""
        return f"{go_on}to end the protection for good: {self.release}"


@dataclass(frozen=True, slots=True)
class Core:
    """What was observed of the path of a commit: the primary, the leader and the stores.

    Most fields are the arguments of `assess`. A collector that does not see the leader gives its one reason in ``only``
    instead. ``held_back`` says why no epoch begins.
    """

    commits: Commits
    leader: LeaderSeen | None = None
    stores: tuple[StoreSeen, ...] = ()
    snapshots: int | None = None
    snapshot_pending: bool = False
    upgrade: str = ""
    only: Finding | None = None
    held_back: Finding | None = None
    is_starting: bool = False


@dataclass(frozen=True, slots=True)
class Surroundings:
    """What was observed apart from the path of a commit: files, losses, other hosts, and further faults.

    ``faults`` are the findings of the checks and of the sites, which [system] ``accept`` can name. ``losses`` is None
    if they are unknown. ``erased`` is the finding that two or three stores have lost the log.
    """

    setup: Setup = Setup()
    faults: Sequence[Finding] = ()
    files: Sequence[SetCondition] = ()
    losses: Sequence[Loss] | None = ()
    hosts: Sequence[HostState] = ()
    copy: Copy | None = None
    left_out: Sequence[LeftOut] = ()
    accept: Collection[str] = ()
    erased: Finding | None = None


@dataclass(frozen=True, slots=True)
class Health:
    """The judgement of a system, in three scopes.

    The user sees ``whole``. ``database`` leaves out the files, and ``commits`` leaves out all that has an alert of its
    own. The findings in ``accepted`` and ``notes`` change no state.
    """

    whole: Assessment
    database: Assessment
    commits: Assessment
    accepted: tuple[Finding, ...] = ()
    notes: tuple[Finding, ...] = ()
    acceptable: tuple[Finding, ...] = ()  # the reasons from checks and sites


def judge(core: Core, around: Surroundings) -> Health:
    """Combine all observations of a system into its state, with the reasons and the advice for the user."""
    line = current_line(core.leader)
    of_line = list(filter(None, [line_finding(line, around.files, core.commits)]))
    core = replace(
        core, commits=without_busy_agents(core.commits, around.files), stores=without_planned_lag(core.stores, line)
    )
    commits = _of_commits(core, [each for each in of_line if each.is_fault], around.setup)
    commits = _with_erased_stores(_with_full_stores(commits, around.faults), around.erased, core)
    findings = [*around.faults, *filter(None, [missing_guard(core.commits, around.setup)])]
    of_files = [fault for each in around.files for fault in each.faults.values() if fault.severity is Severity.WARNING]
    accepted = tuple(each for each in (*findings, *of_files) if each.is_fault and accepts(around.accept, each))
    faults = [each for each in findings if each.is_fault and each not in accepted]
    database = degraded(commits, [each for each in faults if each.severity is not Severity.CRITICAL])
    database = around.copy.added_to(database) if around.copy else database
    several = [
        Finding("writable-servers", Severity.CRITICAL, each.message, each.hint)
        for each in filter(None, [conflict(around.hosts)])
    ]
    added = several + ([_UNKNOWN_LOSSES] if around.losses is None else loss_reasons(around.losses))
    whole = _lacking(with_files(database, [_without(each, accepted) for each in around.files]), around.left_out)
    critical = [each for each in faults if each.severity is Severity.CRITICAL]
    return Health(
        whole=_concluded(_with(_followed_by(whole, critical), added), core, around),
        database=_concluded(_with(_followed_by(database, critical), added), core, around),
        commits=_concluded(_with(commits, several), core, around),
        accepted=accepted,
        acceptable=tuple(faults),
        notes=tuple(each for each in (*of_line, *findings) if each.severity is Severity.NOTE),
    )


def _with_full_stores(commits: Assessment, faults: Sequence[Finding]) -> Assessment:
    """Name the full stores in place of a silent leader, which cannot report through them."""
    full = [each for each in faults if each.consequence == TAKES_NO_REPORTS]
    if len(full) < QUORUM:
        return commits

    def explained(reason: Finding) -> Finding:
        """Return the reason with its cause, if it is about the leader's silence."""
        if not reason.cause.startswith(Phrase.SILENT):
            return reason
        wait = WAIT if _says_that_commits_wait(reason) else ""
        return replace(reason, cause=f"{wait}{len(full)} {Phrase.STORES_FULL}", remedy=full[0].remedy)

    return replace(commits, reasons=tuple(map(explained, commits.reasons)))


def _with_erased_stores(commits: Assessment, erased: Finding | None, core: Core) -> Assessment:
    """Put the erasure first, and leave out the reasons that take the empty stores for those of a new system."""
    if erased is None:
        return commits
    misleading = {"snapshot", "leader"} if core.leader is None else {"snapshot"}
    reasons = (each for each in commits.reasons if each.id not in misleading or each is core.only)
    return Assessment(Protection.UNPROTECTED, False, (erased, *reasons))


def _without(files: SetCondition, accepted: Collection[Finding]) -> SetCondition:
    """Remove a set's accepted faults. Its RPO stays as it was measured."""
    return replace(files, faults={kind: each for kind, each in files.faults.items() if each not in accepted})


def _followed_by(assessment: Assessment, critical: Sequence[Finding]) -> Assessment:
    """Add the critical findings of checks, after the reasons for which commits wait or are unprotected."""
    if not critical:
        return assessment
    return Assessment(Protection.UNPROTECTED, False, gravest_first((*assessment.reasons, *critical)))


def degraded(assessment: Assessment, reasons: Sequence[Finding]) -> Assessment:
    """Add faults to an assessment, despite which commits still wait for the stores.

    They only turn "protected" into "degraded".
    """
    state = Protection.DEGRADED if reasons and assessment.protection is Protection.PROTECTED else assessment.protection
    return replace(assessment, protection=state, reasons=(*assessment.reasons, *reasons))


def missing_guard(commits: Commits, setup: Setup) -> Finding | None:
    """Return a warning if max_wait is set, but no guard is ready to end the wait of commits.

    Returns None if a guard is ready, or if that is unknown.
    """
    if setup.limit_s is None or commits.guard in {None, GUARD_SESSION}:
        return None
    text = f"commits would wait longer than max_wait, {exact_duration(setup.limit_s)}"
    if commits.guard:
        return Finding("guard-absent", Severity.WARNING, f"{text}: the guard is held back", "its log has the reason")
    return Finding("guard-absent", Severity.WARNING, f"{text}: no guard is connected to the primary", setup.guard)


def _lacking(assessment: Assessment, left_out: Sequence[LeftOut]) -> Assessment:
    """Add to an assessment the files that no set protects, unless the settings accept these gaps.

    A disaster would lose these files, although commits wait for the stores.
    """
    result = degraded(assessment, [each.reason for each in left_out if not each.accepted])
    return replace(result, protected=False) if any(each.kind == LEFT_OUT for each in result.reasons) else result


def _of_commits(core: Core, full_line: Sequence[Finding], setup: Setup) -> Assessment:
    """Assess the path of a commit alone, and report commits that wait although no other reason explains it."""
    if core.only is not None:
        return Assessment(state_of([core.only]), False, (core.only,))
    found = assess(
        core.commits,
        core.leader,
        core.stores,
        snapshots=core.snapshots,
        snapshot_pending=core.snapshot_pending,
        upgrade=core.upgrade,
        has_spool=setup.has_spool,
        is_starting=core.is_starting,
    )
    if not any(each.id == "stores" and each.severity is Severity.CRITICAL for each in found.reasons):
        found = _with(found, full_line)
    if core.held_back is not None:
        found = Assessment(Protection.UNPROTECTED, False, (core.held_back, *found.reasons))
    unexplained = not found.holds and not any(map(_says_that_commits_wait, found.reasons))
    if unexplained and core.commits.waiting_s >= _WAITING_S and _only_stores_confirm(core):
        return _with(
            found,
            [Finding("commit-wait", Severity.CRITICAL, f"{WAIT}the primary gets no confirmation", "threefold check")],
        )
    return found


def _with(assessment: Assessment, reasons: Sequence[Finding]) -> Assessment:
    """Add reasons of any severity to an assessment, whose state becomes that of the gravest reason.

    Each added reason precedes the others of its severity.
    """
    if not reasons:
        return assessment
    every = gravest_first((*reasons, *assessment.reasons))
    state = state_of(every)
    return Assessment(state, assessment.protected and state is Protection.DEGRADED, every)


def _concluded(assessment: Assessment, core: Core, around: Surroundings) -> Assessment:
    """Finish an assessment: say whether users can still save, and put this setup's commands into the hints."""
    goes_on = core.only is None and guard_stands_in(core.commits.problems)
    reasons = tuple(
        with_users_commands(each, around.setup) for each in (_going_on if goes_on else iter)(assessment.reasons)
    )
    waits = [each for each in reasons if _says_that_commits_wait(each)]
    # With a managed source, the application commits elsewhere.
    stopped = bool(waits) and core.only is None and _only_stores_confirm(core) and around.copy is None
    for_us = any(not each.remedy.startswith(START_OTHER) for each in waits) or _has_lost_leader(core)
    way_out = _way_out(core.commits, around.setup) if for_us else ""
    return replace(assessment, reasons=reasons, nobody_can_save=stopped, goes_on=goes_on, way_out=way_out)


def _says_that_commits_wait(reason: Finding) -> bool:
    """Decide by its text whether a reason reports that commits are blocked."""
    return reason.severity is Severity.CRITICAL and "commits wait" in reason.text


def _only_stores_confirm(core: Core) -> bool:
    """Decide whether commits can return only through the stores, so that a failure of those stops all writes.

    That is so if the primary has answered, and neither it, a guard nor a spool confirms commits without the stores.
    """
    problems, leader = core.commits.problems, core.leader
    spools = leader is not None and leader.lives and leader.state == "spooling"
    return problems is not None and not spools and not any(effect_of(each) is Effect.UNCONFIRMED for each in problems)


def _has_lost_leader(core: Core) -> bool:
    """Decide whether no leader reports, although the last leader saw that commits wait for it."""
    return core.only is not None and core.only.severity is Severity.CRITICAL and _only_stores_confirm(core)


def _going_on(reasons: Sequence[Finding]) -> Iterator[Finding]:
    """Reword the reasons for the time in which the guard confirms commits, and put the guard's reason first.

    The other reasons are its causes, so they lose their prefix "commits wait".
    """
    for each in sorted(reasons, key=lambda reason: reason.text != GOES_ON):
        yield each if each.remedy.startswith(START_OTHER) else replace(each, cause=each.cause.removeprefix(WAIT))


def _way_out(commits: Commits, setup: Setup) -> str:
    """Return the advice on how work can go on while commits wait, including when a guard will end the wait."""
    if setup.limit_s is None or commits.guard != GUARD_SESSION:
        return setup.way_out
    return f"the guard lets work go on when a commit has waited for {exact_duration(setup.limit_s)}\n{setup.way_out}"


def with_users_commands(reason: Finding, setup: Setup) -> Finding:
    """Replace the commands in a reason's hint by those with which this user starts the DRaaS server and the agent."""
    hint = _PROTECT.sub(lambda found: setup.protect or found[0], reason.remedy)
    return replace(reason, remedy=_FILES_AGENT.sub(lambda found: setup.files or found[0], hint))
