"""Decides when an event needs a message: it begins, gets worse, outlasts its cause, lasts, or is over. No I/O.

The entries about single faults say what has lasted long enough. The entries about events say what the receivers were
told, so any process can continue. All that interrupts the protection at one time is one event, the outage.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import KW_ONLY, dataclass, field, replace
from typing import Final

from threefold.health.alerts import event_words
from threefold.health.alerts.event_words import CAUSE, Account
from threefold.health.alerts.fault_log import EVENT, FaultEntry, FaultLog, Stage, Telling
from threefold.health.monitor.fault_times import OUTAGE, FaultTimes
from threefold.health.monitor.guard_faults import UNLIMITED
from threefold.health.rules.causes import Event, events_of, interrupts, is_full_disk, subject_of
from threefold.health.rules.judgement import Setup
from threefold.kernel.output.finding import Finding, Severity, Trait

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
                yield self._outage_step("began", event_words.of_outage(self._events, self._setup), self._members())
        elif self._outages:
            yield from self._of_continued_outage(told)
        elif self._view.watches and not self._lasting_outage:
            yield from self._of_ended_outage(told)

    def _of_continued_outage(self, told: FaultEntry) -> Iterator[Step]:
        account = event_words.of_outage(self._events, self._setup)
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
        still_open = [each for each in self._lasting.values() if each in remaining or event_words.is_grave(each)]
        step = self._outage_step("over", event_words.of_outage_end(endings, still_open), ended)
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
        account = event_words.of_fault(event)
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
