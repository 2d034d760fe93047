"""Decides when an event needs a message, and what that message says. No I/O.

An event begins, gets worse, outlasts its cause, lasts, or is over. Its `Account` says what happened, what that means
for the business, and what to do.

The entries about single faults say what has lasted long enough. The entries about events say what the receivers were
told, so any process can continue. All that interrupts the protection at one time is one event, the outage.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import KW_ONLY, dataclass, field, replace
from typing import Final

from threefold.health.alerts.fault_log import EVENT, FaultEntry, FaultLog, Stage, Telling
from threefold.health.monitor.fault_times import OUTAGE, FaultTimes
from threefold.health.monitor.guard_faults import UNLIMITED
from threefold.health.rules.causes import (
    Event,
    events_of,
    interrupts,
    is_full_disk,
    is_symptom,
    subject_of,
    what_happened,
    with_one_restart,
)
from threefold.health.rules.judgement import Setup
from threefold.health.rules.protection import by_store
from threefold.kernel.output.finding import Finding, Origin, Severity, Trait
from threefold.kernel.output.remedy import Command, Remedy, steps_of
from threefold.kernel.output.words import exact_duration
from threefold.protect.reports.check_results import ERASED
from threefold.protect.reports.suspected_attack import SUSPECTED_ATTACK

CAUSE: Final = "cause:"  # the prefix of a point that names a cause
_AT_RISK: Final = "If the server is lost before this is over, what was saved in that time is lost."
_ALL_AT_RISK: Final = "If the server is lost before this is over, all its data may be lost."
_BY_ITSELF: Final = "The protection then returns by itself."
_LESS_SURE: Final = "This does not stop the work, but it is not proven that a recovery would succeed."
# The points of each fault of one store. A store that is unavailable cannot get worse.
_STORE_POINTS: Final = {"store": ("unavailable", "room", "key"), "store-room": ("room",), "store-key": ("key",)}
_MEANINGS: Final = {
    "store": "The other two stores are enough to protect the work. If a second one fails, the protection stops.",
    "snapshot": "A recovery needs a snapshot, and takes longer the older that is.",
    "scrub": _LESS_SURE,
    "drill": _LESS_SURE,
    "drill-failed": _LESS_SURE,
    "guard-absent": "In an outage of the stores, nobody could save until it is over.",
    "standby": "After a loss of the server, the application would be down for longer.",
    "archiver": "PostgreSQL stops when its disk is full.",
    "files": "A recovery may not give these files as you expect them.",
    "left-out": "A recovery would not bring these files back.",
    "loss": "Work that users have saved is missing from the database.",
    "loss-unknown": "Work that users have saved may be missing from the database.",
    "writable-servers": "Users may be saving to different databases, and only one of them is protected.",
    "not-production": "What is saved there is not protected.",
    "damaged-pages": "Some rows may be wrong or unreadable, also after a recovery.",
    SUSPECTED_ATTACK: "An attacker may control this server.",
    "source": "A recovery may lack the newest changes.",
}

_DAY_S: Final = 86400.0
_WORSE_S: Final = 30.0  # while the processes reconnect, other causes appear for moments
_OUTLASTS_S: Final = 120.0  # the time that the consequences get to end after their cause
_WARNING_REMINDERS: Final = 7  # a warning is repeated this many times more rarely
# What is usual for a new system, and for how long. The first scrub is on the first day of a month.
_USUAL_AT_FIRST_S: Final = {
    ("scrub", Trait.NEVER_DONE): 40 * _DAY_S,
    ("drill", Trait.NEVER_DONE): 7 * _DAY_S,
    ("files", Trait.FIRST_COPY): _DAY_S,
}


@dataclass(frozen=True, slots=True)
class Account:
    """What a message says about an event. ``points`` names its statements, so that only a new one is sent again."""

    happened: str
    meaning: str = ""
    hint: str = ""
    points: frozenset[str] = frozenset()


def of_fault(event: Event) -> Account:
    """Word an event that does not interrupt the protection."""
    cause = event.cause
    points = {"critical"} if cause.severity is Severity.CRITICAL else set()
    if not _is_on_own_disk(event):
        points |= {point for each in event.findings for point in _STORE_POINTS.get(each.kind, ())}

    consequences = dict.fromkeys(sentence(each.plain.consequence) for each in event.findings if each.consequence)
    meaning = " ".join(filter(None, [_MEANINGS.get(cause.kind, ""), *consequences]))
    happened = "; ".join(map(_own_cause, with_one_restart(event).findings))
    return Account(happened, meaning, cause.remedy, frozenset(points))


def of_outage(events: Sequence[Event], setup: Setup) -> Account:
    """Word the outage among these events. It names each of several causes, and a full disk first."""
    findings = [fault for each in events for fault in each.findings]
    outages = [each for each in events if each.is_outage]
    known = [each for each in outages if each.origin or not is_symptom(each.cause)]
    causes = known or outages[-1:]
    disks = [each for each in findings if is_full_disk(each)][:1]
    meaning, points = _meaning(findings, causes, setup)

    # Agents share one origin, but each has to be started by itself.
    if len(agents := _failed_agents(causes)) > 1:
        causes = [*causes, *agents.values()]
        points.update(agents)
    if disks:
        points.add("full-disk")
    if any(each.cause.id == ERASED for each in causes):
        points.add(ERASED)
    if any(map(_awaits_acceptance, causes)):
        points.add(Trait.NOT_ACCEPTED)
    points |= {CAUSE + (each.origin or each.cause.id) for each in known if not _may_await_stores(each, known)}

    steps = [each.remedy for each in disks]
    steps += [_remedy(each, setup) for each in causes if not (disks and _is_on_own_disk(each))]
    if "stopped" in points and not _is_blocked_by_others(findings):
        # Only the guard knows whether this primary may go on: a replaced one must not.
        way_out = next((each.remedy for each in findings if each.id == UNLIMITED and each.remedy), setup.way_out)
        steps += steps_of(way_out)

    happened = dict.fromkeys([*map(_own_cause, disks), *map(what_happened, causes)])
    return Account("; and ".join(happened), meaning, Remedy.of_steps(*dict.fromkeys(steps)), frozenset(points))


def of_outage_end(endings: Sequence[Finding], remaining: Sequence[Finding]) -> Account:
    """Word the end of an outage. An ending that has a remedy, as after a fail-over, needs the reader's attention."""
    caveats = [each for each in endings if each.remedy and each.kind == "guard"]
    if any(map(is_grave, remaining)):
        happened = "the outage is over, but another fault is not"
        meaning = ["Users can save."]
    else:
        happened = "the outage is over, and new changes are protected again"
        meaning = ["Users can save, and their new work reaches the stores."]
    meaning += [sentence(each.text) for each in caveats]
    meaning += [sentence(f"still open: {each.plain.cause}") for each in remaining]
    hint = Remedy.of_steps(*dict.fromkeys(each.remedy for each in (*caveats, *remaining)))
    return Account(happened, " ".join(meaning), hint)


def is_grave(fault: Finding) -> bool:
    """Decide whether a fault outside an outage forbids saying that the work is protected."""
    if fault.kind == "not-production":  # it is about another database
        return False
    has_no_snapshot = fault.kind == "snapshot" and Trait.NEVER_DONE in fault.traits
    return fault.severity is Severity.CRITICAL or fault.kind == "source" or has_no_snapshot


def sentence(text: str) -> str:
    """Give a clause its capital letter and its full stop."""
    return f"{text[:1].upper()}{text[1:].removesuffix('.')}."


def _own_cause(finding: Finding) -> str:
    """Say a finding's cause. That it is about the disk of Threefold's folder is left out: the event shows it."""
    return finding.plain_failure if Trait.ON_OWN_DISK in finding.traits else finding.plain.cause


def _is_on_own_disk(event: Event) -> bool:
    return any(Trait.ON_OWN_DISK in each.traits for each in event.findings)


def _awaits_acceptance(event: Event) -> bool:
    """Decide whether PostgreSQL runs, and only lacks the acceptance of its upgrade."""
    return Trait.NOT_ACCEPTED in event.cause.traits


def _failed_agents(causes: Sequence[Event]) -> dict[str, Event]:
    """Return an event for each files agent that has failed by itself, under the id of its fault."""
    faults = (fault for each in causes if each.origin is Origin.AGENT for fault in each.findings)
    failed = (each for each in faults if each.kind == "files-agent" and each.severity is Severity.CRITICAL)
    return {each.id: Event(each, origin=Origin.AGENT) for each in failed}


def _may_await_stores(event: Event, events: Sequence[Event]) -> bool:
    """Decide whether the DRaaS server may be absent only because it cannot start without the stores."""
    has_ended = Trait.ENDED in event.cause.traits
    return event.origin is Origin.SERVICE and not has_ended and any(each.origin is Origin.STORES for each in events)


def _meaning(findings: Sequence[Finding], causes: Sequence[Event], setup: Setup) -> tuple[str, set[str]]:
    """Say whether users can save, and what is at risk. A limit's end is foretold, so it needs no second message."""
    ids = {each.id for each in findings}
    traits = {trait for each in findings for trait in each.traits}
    at_risk = _ALL_AT_RISK if ERASED in ids else _AT_RISK
    # The guard ends only a wait for Threefold.
    is_unguarded = "guard-absent" in ids or Trait.UNGUARDED in traits or _is_blocked_by_others(findings)
    limit = "" if setup.limit_s is None or is_unguarded else exact_duration(setup.limit_s)
    foretold = {"database", "goes-on"} if limit else {"database"}

    if refusal := next((each for each in findings if each.id == UNLIMITED), None):
        return f"Nobody can save. {sentence(refusal.plain.text)}", {"database", "stopped", UNLIMITED}
    if Trait.GOES_ON in traits and not _is_blocked_by_others(findings):
        outlooks = [each.outlook for each in findings if each.outlook]
        meaning = f"Users can save, but work goes on unprotected. {at_risk}"
        return " ".join([meaning, *outlooks[:1]]), {"database", "goes-on"}
    if any(each.origin is Origin.DATABASE and not _awaits_acceptance(each) for each in causes):
        return "If PostgreSQL is down, the application is down too. If it runs, new work may be unprotected.", foretold
    # Only these two kinds state the conclusion. Despite another reason, a role may save without the stores.
    if any(each.blocks_commits for each in findings if each.kind in {"protection", "files-agent"}):
        if limit:
            return f"Saving waits for up to {limit}, then work goes on unprotected. {at_risk}", foretold
        return "Nobody can save until this is repaired.", {"database", "stopped"}
    if "protection" not in ids and all(each.cause.kind.startswith("files") for each in causes):
        return "New files are not protected. If the server is lost before this is over, they are lost.", set()
    is_unsure = any(each.origin or each.cause.severity is Severity.UNKNOWN for each in causes)
    if is_unsure and all(each.origin is not Origin.SETTING for each in causes):
        return "Users may be unable to save, or their work may go on unprotected.", foretold
    return f"New work is not protected. {at_risk}", {"database"}


def _is_blocked_by_others(findings: Sequence[Finding]) -> bool:
    """Decide whether all commits wait for something else than Threefold."""
    return any(each.blocks_commits and Trait.FOREIGN_WAIT in each.traits for each in findings)


def _remedy(event: Event, setup: Setup) -> str:
    """Say what repairs the cause. The guard sees only the primary, so its own hint says little."""
    cause = event.cause
    full = next((each for each in event.findings if each.kind == "store-room"), None)
    if event.origin is Origin.STORES and cause.id != ERASED:
        check = Remedy("check the network and the stores; ", Command("store status").quoted, " shows the error of each")
        own = by_store({each.id.partition("/")[2]: each.remedy for each in event.findings if each.kind == "store"})
        return Remedy(full.remedy if full else own or check, f". {_BY_ITSELF}")
    if event.origin is Origin.DATABASE and not _awaits_acceptance(event):
        check = Remedy("check that PostgreSQL runs, then run ", Command("check").quoted)
        return Remedy(check, ". If its data is lost, follow the recovery sheet.")
    if cause.kind == "guard" and event.origin is Origin.SERVICE:
        return Remedy("start it again: ", setup.protect or Command("protect"))
    if event.origin is Origin.AGENT and (setup.files or cause.kind == "guard"):
        return Remedy("start it again: ", setup.files or Command("files run"))
    if cause.kind in {"protection", "files-agent", UNLIMITED}:  # their further lines are the way out
        return next(iter(steps_of(cause.remedy)), "")
    return cause.remedy or Command("status")


@dataclass(frozen=True, slots=True)
class View:
    """What one process knows now, however briefly it has been so.

    A process that ``watches`` reports again within seconds. Any other has one fault to announce, and cannot wait.
    Only one that ``leads`` sees the files and the checks, so no other can say that a cause has ended.
    """

    findings: Sequence[Finding]
    _: KW_ONLY
    watches: bool = True
    of_production: bool = True
    leads: bool = False
    times: FaultTimes = field(default_factory=FaultTimes)


@dataclass(frozen=True, slots=True)
class Step:
    """The next entry of an event. ``finding`` has its id in the log. Unless ``is_sent``, it is only recorded."""

    finding: Finding
    telling: Telling
    since: float
    is_sent: bool = True
    until: float | None = None  # when the end of the event was observed


class EventRules:
    """Decides the next steps of a system's events. ``reminder_s`` is [alerts] reminder, and 0 means never."""

    def __init__(self) -> None:
        self.setup = Setup()
        self.reminder_s = _DAY_S
        self._waits: dict[str, float] = {}

    def steps(self, log: FaultLog, view: View, now: float, monotonic: float) -> list[Step]:
        """Return what to add to the log. ``now`` is the Unix time."""
        waits = _Waits(self._waits, monotonic)
        steps = _Decision(log, view, self.setup, self.reminder_s, now, waits).steps()
        self._waits = waits.continued
        return [each for each in steps if view.of_production or each.telling.lead.startswith("not-production")]


class _Waits:
    """Measures for how long each decision in a row has asked about a condition."""

    def __init__(self, before: Mapping[str, float], monotonic: float) -> None:
        self.continued: dict[str, float] = {}
        self._before = before
        self._now = monotonic

    def has_lasted(self, condition: str, seconds: float) -> bool:
        """Record that the condition holds, and return whether it has done so for this long."""
        self.continued[condition] = self._before.get(condition, self._now)
        return self._now - self.continued[condition] >= seconds


class _Decision:
    """Compares the faults with what the receivers were told, at one moment."""

    def __init__(self, log: FaultLog, view: View, setup: Setup, reminder_s: float, now: float, waits: _Waits) -> None:
        self._view = view
        self._setup = setup
        self._reminder_s = reminder_s
        self._now = now
        self._waits = waits

        # What the log says.
        self._entries = log.newest()
        opened = [each for each in self._entries.values() if each.began]
        self._told = {each.fault.removeprefix(EVENT): each for each in opened if each.is_event}

        # The faults that are there now, and those that have lasted long enough to be logged.
        self._present = {each.id: each for each in view.findings if each.is_fault}
        lasting = (self._present.get(each.fault, each.finding) for each in opened if not each.is_event)
        self._lasting = {each.id: each for each in lasting}

        # A logged fault keeps its first text, so a process that sees the present takes only what it cannot see.
        logged = [each for each in self._lasting.values() if each.id == UNLIMITED or not view.watches]
        self._events = events_of(_without_echo([*view.findings, *logged]))
        self._outages = [each for each in self._events if each.is_outage]
        self._lasting_outage = [
            fault for each in events_of(self._lasting.values()) if each.is_outage for fault in each.findings
        ]

    def steps(self) -> list[Step]:
        """Return the steps of the outage, and then those of the other events."""
        return [*self._of_outage(), *self._of_faults(), *self._of_ended_faults()]

    def _of_outage(self) -> Iterator[Step]:
        told = self._told.get(OUTAGE)
        if told is None:
            if self._outages and any(map(self._is_due, self._lasting_outage)):
                yield self._outage_step("began", of_outage(self._events, self._setup), self._members())
        elif self._outages:
            yield from self._of_continued_outage(told)
        elif self._view.watches and not self._lasting_outage:
            yield from self._of_ended_outage(told)

    def _of_continued_outage(self, told: FaultEntry) -> Iterator[Step]:
        account = of_outage(self._events, self._setup)
        said = frozenset(told.telling.points)
        if not _causes(said) and self._now - told.at < _OUTLASTS_S:
            said |= _causes(account.points)  # the first sender has seen only a symptom of this cause
        members = dict(told.telling.faults) | self._members()

        # A process that has lost sight of the leader learns nothing new, and cannot say that a cause has ended.
        is_blind = all(
            each.cause.kind == "leader" and each.cause.severity is Severity.UNKNOWN for each in self._outages
        )
        news = frozenset() if is_blind and "database" in said else account.points - said
        has_lost_cause = self._view.leads and not is_blind and bool(_causes(said) - account.points)

        if has_lost_cause:
            if self._waits.has_lasted("outlasts", _OUTLASTS_S):
                yield self._outage_step("continues", account, self._members())
        elif news:
            if not self._view.watches or self._waits.has_lasted("worse", _WORSE_S):
                yield self._outage_step("worse", replace(account, points=said | news), members)
        elif self._needs_reminder(told):
            yield self._outage_step("reminder", replace(account, points=said), members)
        elif members.keys() != dict(told.telling.faults).keys() or said != set(told.telling.points):
            yield replace(self._outage_step("began", replace(account, points=said), members), is_sent=False)

    def _of_ended_outage(self, told: FaultEntry) -> Iterator[Step]:
        """End the outage together with its consequences. One that remains is named, and becomes an event itself."""
        members = dict(told.telling.faults)
        remaining = [each for each in self._lasting.values() if each.id in members]
        may_end = [each for each in remaining if each.id not in self._present or subject_of(each) not in self._told]
        if may_end and not self._waits.has_lasted("over", _OUTLASTS_S):
            return
        endings = [each.finding for each in self._entries.values() if not each.began and each.at >= told.since]
        ended = {fault: text for fault, text in members.items() if fault not in self._lasting}
        still_open = [each for each in self._lasting.values() if each in remaining or is_grave(each)]
        step = self._outage_step("over", of_outage_end(endings, still_open), ended)
        yield replace(step, until=self._outage_end(told))

    def _outage_end(self, told: FaultEntry) -> float | None:
        """Return when the last fault ended that interrupted the protection. A warning may have lasted longer."""
        ended = (each for each in self._entries.values() if not each.began and each.at >= told.since)
        ends = [each.time for each in ended if interrupts(replace(each, began=True).finding)]
        return max(*ends, self._view.times.outage_seen) if ends else None

    def _members(self) -> dict[str, str]:
        """Return the text of each lasting fault that belongs to the outage now."""
        explained = self._explained() | {each.id for each in self._lasting_outage}
        return {fault: each.plain.text for fault, each in self._lasting.items() if fault in explained}

    def _explained(self) -> set[str]:
        """Return the ids of the faults that a message about the present outage covers."""
        disks = [each for each in self._events if self._outages and any(map(is_full_disk, each.findings))]
        return {fault.id for each in (*self._outages, *disks) for fault in each.findings}

    def _in_told_outage(self) -> set[str]:
        told = self._told.get(OUTAGE)
        return set(dict(told.telling.faults)) if told else set()

    def _of_faults(self) -> Iterator[Step]:
        """Yield the steps of the lasting faults that the outage does not cover."""
        covered = self._explained() | self._in_told_outage() | {each.id for each in self._lasting_outage}
        for event in events_of(each for each in self._lasting.values() if each.id not in covered):
            if any(map(self._is_due, event.findings)):
                yield from self._of_fault(event)

    def _of_fault(self, event: Event) -> Iterator[Step]:
        subject = subject_of(event.cause)
        told = self._told.get(subject)
        account = of_fault(event)
        members = {each.id: each.plain.text for each in event.findings}
        if told is None:
            yield self._step(subject, event.cause, "began", account, members)
        elif not account.points.issubset(told.telling.points):
            account = replace(account, points=account.points.union(told.telling.points))
            yield self._step(subject, event.cause, "worse", account, members)
        elif self._view.leads and account.points != set(told.telling.points):
            if self._waits.has_lasted(f"outlasts {subject}", _OUTLASTS_S):
                yield self._step(subject, event.cause, "continues", account, members)
        elif self._needs_reminder(told):
            account = replace(account, points=frozenset(told.telling.points))
            yield self._step(subject, event.cause, "reminder", account, members)

    def _of_ended_faults(self) -> Iterator[Step]:
        """End the events that have no fault left. The end of the outage speaks for those that it has covered."""
        subjects = {OUTAGE, *map(subject_of, self._lasting.values())}
        for subject, told in self._told.items():
            members = dict(told.telling.faults)
            if subject in subjects or not self._view.watches or not members.keys().isdisjoint(self._lasting):
                continue

            ending = self._entries.get(told.telling.lead)
            if ending is None or Trait.UNWORDED in ending.finding.traits:
                account = Account(f"no longer the case: {told.text}")
            else:
                account = Account(ending.finding.plain.text, hint=ending.finding.remedy)
            step = self._step(subject, told.finding, "over", account, members)

            # The event has ended with the last of its faults.
            own = (
                each for each in self._entries.values() if each.fault in members or subject_of(each.finding) == subject
            )
            until = max((each.time for each in own), default=None)
            yield replace(step, is_sent=self._in_told_outage().isdisjoint(members), until=until)

    def _is_due(self, fault: Finding) -> bool:
        """Decide whether this process sees a lasting fault that needs an event. An earlier release has sent its own."""
        entry = self._entries[fault.id]
        usual_s = [_USUAL_AT_FIRST_S.get((fault.kind, trait)) for trait in fault.traits]
        is_usual = any(self._now - entry.since < each for each in usual_s if each)
        return fault.id in self._present and entry.in_event and not is_usual

    def _needs_reminder(self, told: FaultEntry) -> bool:
        interval_s = self._reminder_s if told.critical else self._reminder_s * _WARNING_REMINDERS
        return self._view.watches and 0 < interval_s <= self._now - told.time

    def _outage_step(self, stage: Stage, account: Account, members: Mapping[str, str]) -> Step:
        return self._step(OUTAGE, Finding(OUTAGE, Severity.CRITICAL, ""), stage, account, members)

    def _step(self, subject: str, lead: Finding, stage: Stage, account: Account, members: Mapping[str, str]) -> Step:
        """Build a step. An event keeps its first ``lead`` and time, by which receivers pair its messages."""
        told = self._told.get(subject)
        severity = Severity.OK if stage == "over" else lead.severity
        lead_id = told.telling.lead if told else lead.id
        return Step(
            Finding(EVENT + subject, severity, account.happened, account.hint),
            Telling(stage, lead_id, account.meaning, tuple(sorted(account.points)), tuple(members.items())),
            told.since if told else self._start(subject, members),
        )

    def _start(self, subject: str, members: Mapping[str, str]) -> float:
        """Return when a new event began. It was often observed before the first of its faults was logged."""
        faults = [
            each.id for each in self._lasting.values() if each.id in members and subject_of(each) not in self._told
        ]
        keys = [OUTAGE] if subject == OUTAGE else faults
        observed = min((self._view.times.starts.get(key, self._now) for key in keys), default=self._now)
        if previous := self._entries.get(EVENT + subject):
            observed = max(observed, previous.at)
        return min([observed, *(self._entries[fault].since for fault in faults)])


def _causes(points: frozenset[str]) -> frozenset[str]:
    return frozenset(each for each in points if each.startswith(CAUSE))


def _without_echo(findings: Sequence[Finding]) -> list[Finding]:
    """Leave out the fault of the protection if it only repeats that two servers are writable."""
    if not any(each.id == "writable-servers" and each.is_fault for each in findings):
        return list(findings)
    return [each for each in findings if each.id != "protection" or Trait.SEVERAL_PRIMARIES not in each.traits]
