"""Decides which finding is a cause, and which findings only follow from it, and says that cause in one clause. Pure.

The alerts, the console and `threefold status` all lead with this result. The rules read the ids and the facts of the
findings, and never their texts. A finding that states no facts is a cause of its own, so a loss, two writable servers
or a new kind of finding is never hidden behind another one.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace
from typing import Final

from threefold.kernel.majority import QUORUM
from threefold.kernel.output.finding import ANY_ORIGIN, Finding, Origin, Severity, Trait
from threefold.kernel.output.words import together
from threefold.protect.reports.check_results import ERASED

# The kinds of findings that are about whether new changes are saved and protected.
_OF_COMMITS: Final = frozenset(
    {
        "protection",
        "guard",
        "guard-not-acting",
        "leader",
        "stores",
        ERASED,
        "spool",
        "primary",
        "line-full",
        "snapshot-pending",
        "commit-wait",
        "files-agent",
    }
)
# Of the findings that show one origin, these kinds say the most.
_BEST_WITNESSES: Final = ("stores", "spool", "store-room", "store", "primary", "leader", "files-agent", "commit-wait")
_NEED_THE_LOG: Final = frozenset({"store", "snapshot", "scrub", "drill", "loss-unknown", "files"})  # kinds
_SHARED_SUBJECTS: Final = {"store-room": "store", "store-key": "store", "alerts-unreachable": "alerts"}


@dataclass(frozen=True, slots=True)
class Event:
    """A cause with the findings that follow from it. ``origin`` is None if the cause is none of those parts."""

    cause: Finding
    consequences: tuple[Finding, ...] = ()
    origin: Origin | None = None

    @property
    def findings(self) -> tuple[Finding, ...]:
        """Return the cause and its consequences."""
        return (self.cause, *self.consequences)

    @property
    def is_outage(self) -> bool:
        """Return whether the event keeps new changes from being saved or protected."""
        return self.origin is not None or any(map(interrupts, self.findings))


def events_of(findings: Iterable[Finding]) -> tuple[Event, ...]:
    """Group the faults by their cause. Each fault is in one event, and the events keep the order of the faults."""
    faults = list(dict.fromkeys(each for each in findings if each.is_fault))
    shown = {each: _origin_shown_by(each, faults) for each in faults}
    if erased := next((each for each in faults if each.id == ERASED), None):
        # No process can work without the log, so only the primary can have a further fault of its own.
        stopped = [each for each in faults if interrupts(each) and shown[each] is not Origin.DATABASE]
        members = [each for each in faults if each in stopped or each.kind in _NEED_THE_LOG]
        others = events_of(each for each in faults if each not in members)
        return (replace(_event(erased, members), origin=Origin.STORES), *others)

    origins = _root_origins(shown)
    groups: dict[str, list[Finding]] = {}
    for fault in faults:
        own = shown[fault] if shown[fault] in origins else None
        explaining = next((each for each in origins if each in fault.explained_by), None)
        groups.setdefault(own or explaining or _subject_among(fault, faults), []).append(fault)
    return tuple(event for key, members in groups.items() for event in _events(key, members, shown))


def what_happened(event: Event) -> str:
    """Say the cause in one clause, in a newcomer's words. For an outage, leave out what it does to commits."""
    cause = event.cause
    if not event.is_outage or cause.id == ERASED:
        return cause.plain.text
    if event.origin is Origin.STORES:
        failed = sorted({name for each in event.findings for name in each.failed_stores})
        full = sorted({name for each in event.findings if each.kind == "store-room" for name in each.failed_stores})
        if len(full) > 1:
            return f"the stores {together(full)} are full"
        if len(failed) > 1:
            return f"the stores {together(failed)} are unavailable"
    return cause.plain_failure or cause.plain.text


def with_one_restart(event: Event) -> Event:
    """Merge the findings about processes with outdated settings, if one restart ends them all."""
    if not event.consequences or len({each.remedy for each in event.findings}) > 1:
        return event
    if any(each.kind != "settings-outdated" or not each.names for each in event.findings):
        return event
    changes = tuple(dict.fromkeys(name for each in event.findings for name in each.names))
    cause = f"parts of Threefold on {event.cause.host} have started before a change of {', '.join(changes)}"
    return Event(replace(event.cause, cause=cause, plain_cause="", names=changes))


def interrupts(finding: Finding) -> bool:
    """Decide whether a finding says that new changes are not saved or not protected, or that this is unknown."""
    is_failing_set = finding.kind == "files" and finding.id.endswith("/failing")
    return _is_grave(finding) and (finding.kind in _OF_COMMITS or is_failing_set)


def _is_grave(finding: Finding) -> bool:
    return finding.severity.rank > Severity.WARNING.rank


def is_symptom(finding: Finding) -> bool:
    """Decide whether a finding says only that commits are affected, and not why."""
    return finding.explained_by == ANY_ORIGIN


def is_full_disk(finding: Finding) -> bool:
    """Decide whether a disk is so full that it can have stopped PostgreSQL, which needs 16 MB for a file of WAL."""
    return Trait.DISK_FULL in finding.traits


def subject_of(finding: Finding) -> str:
    """Name what a finding is about. Findings about one store, one disk or one change of the settings share a name."""
    if Trait.ON_OWN_DISK in finding.traits:
        return "own-disk"
    if finding.kind in {"settings-outdated", "clock"}:
        return finding.kind
    if finding.kind in _SHARED_SUBJECTS:
        return _SHARED_SUBJECTS[finding.kind] + finding.id.removeprefix(finding.kind)
    return finding.id


def _subject_among(fault: Finding, faults: Sequence[Finding]) -> str:
    """Return a fault's subject. The forecast that a disk will be full belongs to a disk that already is."""
    if Trait.FILLS_DISK in fault.traits:
        return subject_of(next(filter(is_full_disk, faults), fault))
    return subject_of(fault)


def _origin_shown_by(fault: Finding, faults: Sequence[Finding]) -> Origin | None:
    """Return the part that has failed according to this fault, if it names one."""
    if _is_failed_store(fault):
        failed = {each.id.partition("/")[2] for each in faults if _is_failed_store(each)}
        return Origin.STORES if len(failed) >= QUORUM else None
    return fault.origin if _is_grave(fault) else None


def _is_failed_store(fault: Finding) -> bool:
    """Decide whether a fault says that one store takes no commits."""
    if fault.kind == "store-room":
        return bool(fault.failed_stores)
    return fault.kind == "store" and Trait.BEHIND not in fault.traits


def _root_origins(shown: dict[Finding, Origin | None]) -> list[Origin]:
    """Return the failed parts, without those whose faults all follow from the failure of another."""
    roots: list[Origin] = []
    for origin in Origin:
        witnesses = (fault for fault, each in shown.items() if each is origin)
        if any(set(roots).isdisjoint(each.explained_by) for each in witnesses):
            roots.append(origin)
    return roots


def _events(key: str, members: Sequence[Finding], shown: dict[Finding, Origin | None]) -> list[Event]:
    """Choose the cause among the faults of one origin or subject. Faults that only share an id stay apart."""
    if not isinstance(key, Origin):
        if all(each.id == key for each in members):
            return [Event(each) for each in members]
        cause = min(members, key=lambda each: (-each.severity.rank, each.id != key))
        return [_event(cause, members)]
    cause = min((each for each in members if shown[each] is key), key=_rank_as_witness)
    return [replace(_event(cause, members), origin=key)]


def _event(cause: Finding, members: Sequence[Finding]) -> Event:
    """Make all other members the consequences of ``cause``."""
    return Event(cause, tuple(each for each in members if each is not cause))


def _rank_as_witness(fault: Finding) -> tuple[bool, int]:
    """Sort first what was measured as critical, and then what says the most."""
    place = _BEST_WITNESSES.index(fault.kind) if fault.kind in _BEST_WITNESSES else len(_BEST_WITNESSES)
    is_summary = fault.kind in {"protection", "guard"}
    return is_summary or fault.severity is not Severity.CRITICAL, place
