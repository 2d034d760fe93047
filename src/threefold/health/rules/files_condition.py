"""Decides how well each set of files is protected, and what a disaster would lose of it. Pure.

The primary shows whether an agent runs and whether commits wait for it; the agent's beacon shows the rest. A beacon can
be that of an earlier start, so it counts only while the agent is connected and confirms. The RPO of a set is 0 only if
commits wait for its agent, the agent waits for the set, and no file of the set is pending or left out.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from datetime import datetime
from enum import StrEnum
from typing import Final

from threefold.health.rules.protection import Assessment, Commits, Protection, state_of
from threefold.kernel.majority import STORES
from threefold.kernel.output.finding import (
    ANY_ORIGIN,
    WHAT_STOPS_AN_AGENT,
    Finding,
    Origin,
    Severity,
    Trait,
    gravest_first,
)
from threefold.kernel.output.remedy import Command, FreeText, Remedy
from threefold.kernel.output.words import plural, size
from threefold.protect.applications.acceptance import quoted
from threefold.protect.primary import manager_advice
from threefold.protect.primary.agent_links import AgentLink, agent_command
from threefold.protect.primary.commit_wait import Effect, effect_of
from threefold.protect.reports.files_beacon import (
    AgentStatus,
    BeaconSeen,
    FilesProblemKind,
    RestoreLeft,
    SetStatus,
    WantedSet,
)
from threefold.protect.reports.line_report import Backlog, roughly
from threefold.protect.reports.suspected_attack import IN_FILES

# The problems despite which every file of a set is stored.
_HARMLESS: Final = frozenset({FilesProblemKind.MASS_CHANGE})
_LINE_FIGURES_HOLD_S: Final = 45.0  # the leader's monitoring keeps a beacon for 20 s


class Cause(StrEnum):
    """Why a set is not fully protected, in addition to the agent's own `FilesProblemKind`."""

    NO_AGENT = "no-agent"
    UNKNOWN = "unknown"
    STARTING = "starting"
    PENDING = "pending"
    NOT_AWAITED = "not-awaited"  # commits could wait for the set, and do not
    FOLLOWS = "follows"  # commits cannot wait for the set


_AFTER_A_START: Final = frozenset({*Cause, FilesProblemKind.FAILING}) - {Cause.FOLLOWS}


@dataclass(frozen=True, slots=True, kw_only=True)
class SetCondition:
    """The judgement of how well one set of files is protected.

    ``faults`` are keyed by `Cause` or `FilesProblemKind`. ``status`` is None unless a running agent reports the set.
    ``runs`` says whether its agent is connected, and is None if that is unknown. ``rpo_s`` is None if it is unknown, or
    if no time limits the loss. ``restore`` is what an unfinished recovery has yet to bring into the set.
    ``backlog`` is what the agent has to send over a full line, for all its sets, until commits return.
    ``attack`` says that files were encrypted. It stays when the agent is gone, because an attacker may stop that.
    """

    wanted: WantedSet
    runs: bool | None
    faults: Mapping[str, Finding]
    status: SetStatus | None = None
    host: str = ""
    synchronous: bool = False
    rpo_s: float | None = None
    restore: RestoreLeft | None = None
    backlog: Backlog | None = None
    attack: Finding | None = None

    @property
    def protection(self) -> Protection:
        """Return the set's state: that of its gravest fault, or "protected" if it has none."""
        return state_of(self.faults.values())

    @property
    def lossless(self) -> bool:
        """Return whether each file that was closed before a confirmed commit is on two stores."""
        return self.rpo_s == 0

    @property
    def is_settled(self) -> bool:
        """Return whether the set is free of the faults that are usual for a moment after its agent's start."""
        return _AFTER_A_START.isdisjoint(self.faults)


def agent_id(standby: str) -> str:
    """Return the id of a finding about the files agent with this standby name."""
    return f"files-agent/{standby}"


def fault_id(set_name: str, kind: str) -> str:
    """Return the id of a finding about a set of files. ``kind`` is a `Cause` or a `FilesProblemKind`."""
    return f"files/{set_name}/{kind}"


def attack_id(set_name: str) -> str:
    """Return the id of a suspected attack on a set. It is not below "files", whose alerts are only warnings."""
    return f"{IN_FILES}/{set_name}"


def assess_files(
    sets: Sequence[WantedSet], beacons: Mapping[str, BeaconSeen], commits: Commits, now: datetime
) -> tuple[SetCondition, ...]:
    """Judge how well each set of files is protected, from its agent's beacon and what the primary shows.

    ``beacons`` is keyed by standby name. A beacon that is absent from it could not be read.
    """
    seen = ((each, beacons.get(each.standby, (None, False))) for each in sets)
    return tuple(replace(_assess(each, own, commits, now), attack=attack_on(each, own)) for each, own in seen)


def attack_on(wanted: WantedSet, seen: BeaconSeen) -> Finding | None:
    """Return the suspected attack on a set that its agent has last reported."""
    beacon, _ = seen
    own = (each for each in (beacon.sets if beacon else ()) if each.name == wanted.name)
    found = (each for status in own for each in status.problems if each.kind == FilesProblemKind.ENCRYPTED)
    attacks = (replace(each, id=attack_id(wanted.name), at_once=True) for each in found)
    return next((each.extended(f"files {wanted.name}: ") for each in attacks), None)


def with_files(database: Assessment, sets: Sequence[SetCondition]) -> Assessment:
    """Combine the assessment of the database with the conditions of its sets of files."""
    if not sets:
        return database
    found = dict.fromkeys((*database.reasons, *(reason for each in sets for reason in each.faults.values())))
    reasons = gravest_first(found)
    protected = database.protected and all(each.lossless for each in sets)
    return Assessment(state_of(reasons) if reasons else database.protection, protected, reasons)


def slow_file_note(condition: SetCondition) -> Finding | None:
    """Name the files of a set that slow the commits, with the whole line of the settings that leaves them out."""
    if not (condition.synchronous and condition.status and condition.status.busy_files):
        return None
    wanted = condition.wanted
    files = condition.status.busy_files
    patterns = dict.fromkeys([*wanted.exclude, *(pattern for each in files for pattern in each.exclude)])
    # Only a side file of SQLite has several patterns. Its condition is the strictest.
    strictest = max(files, key=lambda each: len(each.exclude))
    names = ", ".join(f"{each.path} ({size(each.bytes)})" for each in files)
    return Finding(
        fault_id(wanted.name, "slow-file"),
        Severity.NOTE,
        cause=f"files {wanted.name}: {names} {'changes' if len(files) == 1 else 'change'} all the time",
        consequence="after each change, all saves wait until the whole file is read and its changes are stored",
        remedy=(
            f"{strictest.condition}, set exclude = [{', '.join(map(quoted, patterns))}] for {wanted.name} in "
            "[[files]], and restart its agent. What is excluded is no longer protected: a recovery lacks it"
        ),
    )


def with_restore(condition: SetCondition, left: RestoreLeft | None) -> SetCondition:
    """Add an unfinished restore of files, ``left``, to a set's condition.

    An interrupted restore is a fault, but no risk: the stores have the missing files.
    """
    if left is None or left.running:
        return replace(condition, restore=left)
    text = f"files {condition.wanted.name}: their restore was interrupted, {describe_left(left)}"
    hint = FreeText(left.command) or "run the same `threefold recover` command again"
    kind = FilesProblemKind.RESTORE_INTERRUPTED
    fault = Finding(fault_id(condition.wanted.name, kind), Severity.WARNING, text, hint)
    return replace(condition, faults={**condition.faults, kind: fault}, restore=left)


def with_lost_data(condition: SetCondition, reasons: Sequence[Finding]) -> SetCondition:
    """Add to a set's condition that the stores have lost its data, if that is among the system's ``reasons``."""
    lost = {each.kind: each for each in reasons if each.id == f"data-lost/files/{condition.wanted.name}"}
    return replace(condition, faults={**condition.faults, **lost}, rpo_s=None) if lost else condition


def describe_left(left: RestoreLeft) -> str:
    """Put into words what an unfinished restore has yet to bring, such as "with 12 files (3.4 MB) to go"."""
    if left.files is None:
        return "with all old files to go"
    return f"with {plural(left.files, 'file')} ({size(left.bytes or 0)}) to go"


def _assess(wanted: WantedSet, seen: BeaconSeen, commits: Commits, now: datetime) -> SetCondition:
    """Judge one set of files. Its agent must be connected, reach the stores, run, and report the set."""
    beacon, certain = seen
    agent = f"the files agent {wanted.standby}"

    def about_agent(severity: Severity, text: str, remedy: str = "") -> Finding:
        return Finding(agent_id(wanted.standby), severity, text, remedy, explained_by=WHAT_STOPS_AN_AGENT)

    def failing(text: str, remedy: str, explained_by: tuple[Origin, ...] = ()) -> SetCondition:
        name = fault_id(wanted.name, FilesProblemKind.FAILING)
        fault = Finding(name, Severity.CRITICAL, f"files {wanted.name}: {text}", remedy, explained_by=explained_by)
        return SetCondition(wanted=wanted, runs=True, faults={FilesProblemKind.FAILING: fault})

    # What the primary shows.
    if commits.agents is None:
        text = f"unknown whether {agent} runs: the primary does not show its standbys"
        return SetCondition(
            wanted=wanted, runs=None, faults={Cause.UNKNOWN: about_agent(Severity.UNKNOWN, text, Command("check"))}
        )
    link = next((each for each in commits.agents if each.name == wanted.standby), None)
    if link is None:
        return SetCondition(wanted=wanted, runs=False, faults={Cause.NO_AGENT: _absent(wanted.standby, seen)})
    if link.cut_off:
        remedy = "check the stores from the agent's host"
        return failing(f"{agent} cannot write to two stores", remedy, explained_by=(Origin.STORES, Origin.LINE))

    # What the agent's beacon shows.
    if not certain:
        text = f"the state of {agent} is unknown: too few stores answer"
        return SetCondition(
            wanted=wanted,
            runs=True,
            faults={Cause.UNKNOWN: about_agent(Severity.UNKNOWN, text, Command("store status"))},
        )
    if beacon is None or beacon.state != "running":
        why = f": {beacon.reason}" if beacon and beacon.state == "waiting" else ""
        starting = about_agent(Severity.WARNING, f"{agent} is starting{why}")
        return SetCondition(wanted=wanted, runs=True, faults={Cause.STARTING: starting})
    status = next((each for each in beacon.sets if each.name == wanted.name), None)
    if status is None:
        remedy = f"give the agent on {beacon.host} these settings, and restart it"
        return failing(f"{agent} runs with other settings, and does not store them", remedy)

    condition = replace(_of_running(wanted, status, link, commits, now), host=beacon.host)
    if wanted.waits and link.awaited:
        condition = replace(condition, backlog=awaited_backlog(beacon, now))
    return with_restore(_with_time_to_go(condition, beacon), status.restore)


def awaited_backlog(beacon: AgentStatus, now: datetime) -> Backlog | None:
    """Return what an agent has yet to send over a full line until commits return, if its beacon is current."""
    if beacon.awaited_bytes and _age_s(beacon.at, now) <= _LINE_FIGURES_HOLD_S:
        return Backlog(beacon.awaited_bytes, beacon.line_rate)
    return None


def _with_time_to_go(condition: SetCondition, beacon: AgentStatus) -> SetCondition:
    """Add to the fault of pending files how long the agent needs for those of all its sets."""
    faults = dict(condition.faults)
    if beacon.line_rate and (pending := faults.get(Cause.PENDING)):
        seconds = STORES * sum(each.pending_bytes for each in beacon.sets) / beacon.line_rate
        faults[Cause.PENDING] = pending.extended(after=f"; the line needs {roughly(seconds)}")
    return replace(condition, faults=faults)


def _absent(standby: str, seen: BeaconSeen) -> Finding:
    """Explain that new files are unprotected because their agent is not connected, using its last beacon."""
    beacon, certain = seen
    if beacon is None:
        how = "has not run yet" if certain else "is not connected"
    elif beacon.state == "waiting":
        how = f"on {beacon.host} was last seen waiting ({beacon.reason})"
    else:
        how = f"on {beacon.host} {'was stopped' if beacon.state == 'stopped' else 'is not connected'}"
    remedy = Remedy("on the host with the files: ", agent_command(standby))
    agent = f"the files agent {standby}"
    return absent_agent(standby, f"{agent} {how}", remedy)


def absent_agent(standby: str, why: str, remedy: str) -> Finding:
    """Report that new files are not protected, because the agent with this standby name does not run."""
    failure = Finding(
        agent_id(standby),
        Severity.CRITICAL,
        why,
        remedy,
        origin=Origin.AGENT,
        explained_by=WHAT_STOPS_AN_AGENT,
    )
    return failure.within("new files are not protected: ")


def _of_running(wanted: WantedSet, status: SetStatus, link: AgentLink, commits: Commits, now: datetime) -> SetCondition:
    """Judge a set whose agent runs and reports it: collect its faults, and calculate its RPO."""
    holds_commits = all(effect_of(each) is Effect.BLOCKED for each in commits.problems or ())
    synchronous = wanted.waits and status.waits and link.awaited and holds_commits
    starting = status.starting or not link.confirms
    pending_s = _age_s(status.pending_since, now) if status.pending_files else None

    faults = _problems(status)
    faults.pop(FilesProblemKind.ENCRYPTED, None)
    # No time limits the loss while some files were never stored, or cannot be.
    unlimited = starting or (status.first_copy and pending_s is not None) or not _HARMLESS.issuperset(faults)
    if pending_s is not None:
        pending = _delay(wanted, Cause.PENDING, _describe_pending(status))
        traits = (Trait.FIRST_COPY,) if status.first_copy else ()
        faults[Cause.PENDING] = replace(pending, since_s=pending_s, traits=traits)
    elif starting:
        faults[Cause.STARTING] = _delay(
            wanted, Cause.STARTING, "the first scan since the agent's start is not finished"
        )
    if not synchronous:
        kind, fault = _not_waiting(wanted, status, link, commits)
        faults[kind] = fault

    delay_s = 0.0 if synchronous else max(status.scan_seconds + status.store_seconds, link.lag_s)
    rpo_s = max(delay_s, pending_s or 0.0)
    measured = rpo_s > 0 or (synchronous and pending_s is None)
    return SetCondition(
        wanted=wanted,
        runs=True,
        faults={kind: each.extended(f"files {wanted.name}: ") for kind, each in faults.items()},
        status=status,
        synchronous=synchronous,
        rpo_s=rpo_s if measured and not unlimited else None,
    )


def _delay(wanted: WantedSet, cause: Cause, text: str, remedy: str = "") -> Finding:
    """Report that files reach the stores later than their commits. Any outage explains that."""
    return Finding(fault_id(wanted.name, cause), Severity.WARNING, text, remedy, explained_by=ANY_ORIGIN)


def _problems(status: SetStatus) -> dict[str, Finding]:
    """Turn the problems that an agent reports about a set into one reason for each kind of problem."""
    reasons = {}
    for kind in dict.fromkeys(each.kind for each in status.problems):
        of_kind = [each for each in status.problems if each.kind == kind]
        reasons[kind] = replace(
            of_kind[0],
            id=fault_id(status.name, kind),
            cause="; ".join(each.cause for each in of_kind),
            plain_cause="; ".join(each.plain.cause for each in of_kind),
        )
    return reasons


def _describe_pending(status: SetStatus) -> str:
    """Put into words how many files of a set are not stored yet, with the first of their paths."""
    amount = f"{plural(status.pending_files, 'file')} ({size(status.pending_bytes)})"
    if status.first_copy:
        return f"the first copy is not finished: {amount} to go"
    more = ", ..." if status.pending_files > len(status.pending_paths) else ""
    return f"{amount} not stored yet" + (f": {', '.join(status.pending_paths)}{more}" if status.pending_paths else "")


def _not_waiting(wanted: WantedSet, status: SetStatus, link: AgentLink, commits: Commits) -> tuple[str, Finding]:
    """Return the cause and the reason for a set whose files commits do not wait for, with a remedy if one exists."""
    text = "saves do not wait for them"
    if not status.waits:  # the settings say so, and no outage is the cause
        name = fault_id(wanted.name, Cause.FOLLOWS)
        return Cause.FOLLOWS, Finding(name, Severity.WARNING, f"they are scanned, and {text}")
    if not wanted.waits or link.awaited:  # a managed source, or a reason that applies to the database as well
        return Cause.FOLLOWS, _delay(wanted, Cause.FOLLOWS, text)

    hint: str = Command("check")
    if link.confirms and commits.wanted_names:
        hint = manager_advice.hint(commits.manager, {manager_advice.NAMES: commits.wanted_names})
    return Cause.NOT_AWAITED, _delay(wanted, Cause.NOT_AWAITED, text, hint)


def _age_s(at: str, now: datetime) -> float:
    """Return the seconds since the ISO 8601 time ``at``, or 0 if it is empty or in the future."""
    return max((now - datetime.fromisoformat(at)).total_seconds(), 0.0) if at else 0.0
