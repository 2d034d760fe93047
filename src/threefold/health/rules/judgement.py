"""Judges the health of a system: its state, and the reasons in their order. Pure.

`threefold status`, its ``--check``, the metrics, the alerts, the console and the CRM's indicator all show this result.
Their collectors only observe: health/status/collector.py asks once, and health/monitor/system_monitor.py
keeps what a running process has seen. The rules for one subject are in protection.py, files_condition.py,
protect/applications/left_out.py, protect/reports/lost_commits.py and health/checks/forecast.py; this module combines
them.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from dataclasses import KW_ONLY, dataclass, replace
from typing import Final, Protocol

from threefold.health.rules.failed_starts import with_guards_failure, with_servers_failure
from threefold.health.rules.files_condition import SetCondition, slow_file_note, with_files
from threefold.health.rules.full_line import current_line, line_finding, without_busy_agents, without_planned_lag
from threefold.health.rules.protection import (
    Assessment,
    Commits,
    LeaderSeen,
    Protection,
    StoreSeen,
    assess,
    state_of,
)
from threefold.kernel.majority import QUORUM
from threefold.kernel.output.finding import ANY_ORIGIN, Finding, Origin, Severity, Trait, gravest_first
from threefold.kernel.output.remedy import Command, Remedy, with_commands
from threefold.kernel.output.words import exact_duration
from threefold.postgres.host_choice import HostState, conflict
from threefold.protect.applications.acceptance import accepts
from threefold.protect.applications.left_out import LEFT_OUT, LeftOut
from threefold.protect.primary.active_site import GUARD_SESSION, UNABLE_GUARD_SESSION
from threefold.protect.primary.cluster_manager import Manager
from threefold.protect.primary.commit_wait import Effect, effect_of, guard_stands_in, waiting_for
from threefold.protect.primary.manager_advice import NAMES, names_without_ours
from threefold.protect.primary.manager_advice import hint as change_hint
from threefold.protect.reports.lost_commits import Loss, loss_reasons
from threefold.protect.reports.start_failure import StartFailure
from threefold.protect.reports.suspected_attack import SUSPECTED_ATTACK

_WAITING_S: Final = 2.0  # after a wait this long while another fault exists, commits are reported as waiting
_UNKNOWN_LOSSES: Final = Finding(
    "loss-unknown",
    Severity.UNKNOWN,
    "unknown whether the primary lacks saves: cannot read the earlier parts of the log",
    Command("list"),
    explained_by=(Origin.STORES,),
)
_NO_CONFIRMATION: Final = waiting_for(
    Finding(
        "commit-wait", Severity.CRITICAL, "the primary gets no confirmation", Command("check"), explained_by=ANY_ORIGIN
    )
)


class Copy(Protocol):
    """The copy of a managed database (features/managed_database/assessment.py)."""

    def added_to(self, of_copy: Assessment) -> Assessment:
        """Extend the assessment of the local copy by how well that copy follows its managed source."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Setup:
    """The user's choices that the advice depends on: the limit of the wait, and the commands to name in hints.

    ``limit_s`` is [system] max_wait, and None for "forever". ``protect`` and ``files`` are the commands that start the
    DRaaS server and the files agent; "" means their own verbs. ``go_on`` is "" if the settings exclude a guard, and
    ``release`` is "" if the system has no folder for `threefold down`. ``has_spool`` says that [failover]
    without_quorum is "spool".
    """

    limit_s: float | None = None
    protect: str = ""
    files: str = ""
    guard: str = Command("guard")
    go_on: str = Command("guard", "--now")
    release: str = Command("down", "--release")
    has_spool: bool = False

    @property
    def way_out(self) -> str:
        """Return the advice for waiting commits on a primary whose settings are unknown."""
        return self.way_out_on(None, "")

    def way_out_on(self, manager: Manager | None, names: str) -> str:
        """Return the commands that suspend the protection, or end it. The arguments are those of `way_out_by_sql`."""
        go_on = self.go_on and Remedy("to go on unprotected until the protection is back: ", self.go_on)
        release = self.release and Remedy("to end the protection for good: ", self.release)
        return Remedy.of_steps(go_on, release or way_out_by_sql(manager, names))

    def for_user(self, remedy: str) -> str:
        """Return a remedy with the commands with which this user starts the DRaaS server and the files agents."""
        return with_commands(remedy, self._start_for)

    def _start_for(self, command: Command) -> str:
        if command.verb == "files run":
            return self.files
        # With an option such as --take-over, the command does more than the service would.
        return self.protect if command.verb == "protect" and not command.arguments else ""


@dataclass(frozen=True, slots=True)
class Core:
    """What was observed of the path of a commit: the primary, the leader and the stores.

    Most fields are the arguments of `assess`. A collector that does not see the leader gives its one reason in ``only``
    instead. ``held_back`` says why no epoch begins.
    """

    commits: Commits
    leader: LeaderSeen | None = None
    stores: tuple[StoreSeen, ...] = ()
    _: KW_ONLY
    snapshots: int | None = None
    snapshot_pending: bool = False
    upgrade: str = ""
    only: Finding | None = None
    held_back: Finding | None = None
    is_starting: bool = False
    failures: tuple[StartFailure, ...] = ()  # of the servers on this machine


@dataclass(frozen=True, slots=True)
class Surroundings:
    """What was observed apart from the path of a commit: files, losses, other hosts, and further faults.

    ``faults`` are the findings of the checks and of the sites, which [system] ``accept`` can name. ``losses`` is None
    if they are unknown. ``erased`` is the finding that two or three stores have lost the log.
    """

    setup: Setup = Setup()
    _: KW_ONLY
    faults: Sequence[Finding] = ()
    files: Sequence[SetCondition] = ()
    losses: Sequence[Loss] | None = ()
    hosts: Sequence[HostState] = ()
    copy: Copy | None = None
    left_out: Sequence[LeftOut] = ()
    accept: Collection[str] = ()
    erased: Finding | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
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

    # The path of a commit.
    commits = _of_commits(core, [each for each in of_line if each.is_fault], around.setup)
    commits = _with_full_stores(commits, around.faults)
    commits = _with_erased_stores(commits, around.erased, core)

    # The findings of the checks and the sites, unless the settings accept them.
    no_guard = missing_guard(core.commits, around.setup)
    if not core.commits.guard:
        no_guard = with_guards_failure(no_guard, core.failures)
    findings = [*around.faults, *filter(None, [no_guard])]
    of_files = [fault for each in around.files for fault in each.faults.values() if fault.severity is Severity.WARNING]
    accepted = tuple(each for each in (*findings, *of_files) if each.is_fault and accepts(around.accept, each))
    faults = [each for each in findings if each.is_fault and each not in accepted]
    attacks = [each for each in faults if each.kind == SUSPECTED_ATTACK]
    attacks += [each.attack for each in around.files if each.attack]
    others = [each for each in faults if each not in attacks]
    critical = [each for each in others if each.severity is Severity.CRITICAL]

    # The wider scopes: the database, and then its files too.
    database = degraded(commits, [each for each in others if each not in critical])
    if around.copy:
        database = around.copy.added_to(database)
    whole = with_files(database, [_without(each, accepted) for each in around.files])
    whole = _lacking(whole, around.left_out)

    # Two writable servers and lost commits precede the other reasons of their severity.
    several = []
    if error := conflict(around.hosts):
        several.append(
            Finding("writable-servers", Severity.CRITICAL, error.message, error.hint, traits=(Trait.SEVERAL_PRIMARIES,))
        )
    losses = [_UNKNOWN_LOSSES] if around.losses is None else loss_reasons(around.losses)
    slow_files = filter(None, map(slow_file_note, around.files))
    whole = _concluded(_with(_followed_by(whole, critical), several + losses), core, around)
    return Health(
        whole=_led_by(whole, attacks),
        database=_concluded(_with(_followed_by(database, critical), several + losses), core, around),
        commits=_concluded(_with(commits, several), core, around),
        accepted=accepted,
        acceptable=tuple(faults),
        notes=tuple(each for each in (*of_line, *findings, *slow_files) if each.severity is Severity.NOTE),
    )


def _with_full_stores(commits: Assessment, faults: Sequence[Finding]) -> Assessment:
    """Name the full stores in place of a silent leader, which cannot report through them."""
    full = [each for each in faults if each.kind == "store-room" and each.failed_stores]
    if len(full) < QUORUM:
        return commits

    def explained(reason: Finding) -> Finding:
        """Return the reason with its cause, if it is about the leader's silence."""
        if Trait.SILENT not in reason.traits:
            return reason
        text = f"{len(full)} stores are full"
        cause = Finding(reason.id, reason.severity, text, full[0].remedy, since_s=reason.since_s, origin=Origin.STORES)
        return waiting_for(cause) if _blocks_commits(reason) else cause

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


def _led_by(assessment: Assessment, attacks: Sequence[Finding]) -> Assessment:
    """Put suspected attacks before all other reasons. Commits still reach the stores, so the state only degrades."""
    return replace(degraded(assessment, attacks), reasons=(*attacks, *assessment.reasons))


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
    text = f"saves would wait longer than max_wait, {exact_duration(setup.limit_s)}"
    if commits.guard == UNABLE_GUARD_SESSION:
        cause = f"{text}: the guard would get no WAL sender"
        plain_cause = f"{text}: PostgreSQL has no connection for the service that limits the wait"
        remedy: str = Command("check")
    elif commits.guard:
        cause = f"{text}: the guard is held back"
        plain_cause = f"{text}: the service that limits the wait is held back"
        remedy = "its log has the reason"
    else:
        cause = f"{text}: no guard is connected to the primary"
        plain_cause = f"{text}: the service that limits the wait is not connected to the primary"
        remedy = setup.guard
    return Finding("guard-absent", Severity.WARNING, cause, remedy, traits=(Trait.UNGUARDED,), plain_cause=plain_cause)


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
    found = with_servers_failure(found, core.failures, core.leader, core.commits)
    if core.held_back is not None:
        found = Assessment(Protection.UNPROTECTED, False, (core.held_back, *found.reasons))

    # A statement may wait for a reason that concerns only its own role.
    is_explained = any(_blocks_commits(each) or Trait.FOREIGN_WAIT in each.traits for each in found.reasons)
    if not found.holds and not is_explained and core.commits.waiting_s >= _WAITING_S and _only_stores_confirm(core):
        return _with(found, [_NO_CONFIRMATION])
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
    setup = around.setup
    goes_on = core.only is None and guard_stands_in(core.commits.problems)
    reasons = [replace(each, remedy=setup.for_user(each.remedy)) for each in assessment.reasons]
    if goes_on:  # the other reasons are its causes
        reasons.sort(key=lambda each: Trait.GOES_ON not in each.traits)

    waits = [each for each in reasons if _blocks_commits(each)]
    concluded = replace(
        assessment,
        reasons=tuple(reasons),
        # With a managed source, the application commits elsewhere.
        nobody_can_save=around.copy is None and _nobody_can_save(waits, core),
        goes_on=goes_on,
    )

    waits_for_us = not goes_on and any(Trait.FOREIGN_WAIT not in each.traits for each in waits)
    # Without a login, this process cannot see the commits. They wait if the DRaaS server is absent too.
    is_absent = any(each.origin is Origin.SERVICE and each.severity is Severity.CRITICAL for each in reasons)
    may_wait = core.commits.problems is None and core.commits.is_login_refused and is_absent and around.copy is None
    if not (waits_for_us or may_wait or _has_lost_leader(core)):
        return concluded
    advise = way_out_by_sql if core.commits.is_guard_unable else setup.way_out_on
    by_hand = advise(core.commits.manager, core.commits.standby_names)
    if setup.limit_s is None or core.commits.guard != GUARD_SESSION:
        return replace(concluded, way_out=by_hand)
    by_itself = f"the guard lets work go on when a save has waited for {exact_duration(setup.limit_s)}"
    return replace(concluded, way_out=Remedy.of_steps(by_itself, by_hand), goes_on_after_s=setup.limit_s)


def way_out_by_sql(manager: Manager | None = None, names: str = "") -> str:
    """Return the step that frees waiting commits without the guard, and without a login of Threefold's role.

    ``names`` is the primary's synchronous_standby_names. If that is "", the primary has not answered, so its manager is
    unknown too. The warnings precede the command, because a short status shows only this one step.
    """
    warning = "never on a server that another one has replaced"
    if not names:
        warning += "; keep your own standbys in the value; with Patroni or CloudNativePG, change it there instead"
    change = change_hint(manager, {NAMES: names_without_ours(names)}, current=names)
    return Remedy(f"to let waiting saves return, which ends the protection ({warning}): ", change)


def _blocks_commits(reason: Finding) -> bool:
    """Decide whether a reason blocks commits, and was measured to do so for more than a moment."""
    return reason.blocks_commits and reason.severity is Severity.CRITICAL


def _nobody_can_save(waits: Sequence[Finding], core: Core) -> bool:
    """Decide whether no commit returns. ``waits`` are the reasons that block commits."""
    problems = core.commits.problems
    if core.only is not None or problems is None:
        return False
    # Neither the guard nor the spool helps against what is not Threefold's.
    if any(Trait.FOREIGN_WAIT in each.traits for each in waits):
        return True
    if any(effect_of(each) is Effect.UNCONFIRMED for each in problems):
        return False
    if _spools(core.leader):  # it replaces the stores, but not a files agent that the primary waits for
        return any(each.kind == "commit-wait" for each in waits)
    return bool(waits)


def _spools(leader: LeaderSeen | None) -> bool:
    return leader is not None and leader.lives and leader.state == "spooling"


def _only_stores_confirm(core: Core) -> bool:
    """Decide whether commits can return only through the stores, so that a failure of those stops all writes.

    That is so if the primary has answered, and neither it, a guard nor a spool confirms commits without the stores.
    """
    problems = core.commits.problems
    if problems is None or _spools(core.leader):
        return False
    return not any(effect_of(each) is Effect.UNCONFIRMED for each in problems)


def _has_lost_leader(core: Core) -> bool:
    """Decide whether no leader reports, although the last leader saw that commits wait for it."""
    return core.only is not None and core.only.severity is Severity.CRITICAL and _only_stores_confirm(core)
