"""Decides which finding is a cause, and which findings only follow from it. Pure.

The alerts, the console and `threefold status` all lead with this result. A finding that no rule names is a cause of its
own, so a loss, two writable servers or a new kind of finding is never hidden behind another one.

The rules read ids and texts, because findings also come from the beacons and fault logs of other releases.
`Phrase` has the words that the rules share with the findings.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace
from typing import Final

from threefold.kernel.majority import QUORUM
from threefold.kernel.output.finding import Finding, Origin, Phrase, Severity

ON_OWN_DISK: Final = " (Threefold's folder is on that disk too)"  # the cause is then that of the finding own-disk
ERASED: Final = "stores-erased"  # the id of the finding of protect/reports/erased_stores.py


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


_OF_COMMITS: Final = re.compile(
    r"protection|guard|guard-not-acting|leader|stores|stores-erased|spool|primary|line-full|snapshot-pending|commit-wait(/.*)?"
    r"|files-agent/.*|files/.*/failing"
)
# Each pattern is searched in "ID: TEXT". The first match applies.
_SIGNS: Final = (
    (Origin.AGENT, rf"^files-agent/\S+ (?!{Phrase.UNKNOWN}|{Phrase.STATE_OF})"),
    (None, r"^files|^guard-not-acting"),
    (Origin.SERVICE, f"{Phrase.SERVER} {Phrase.NOT_CONNECTED}"),
    (Origin.STORES, r"^(stores|spool):"),
    (Origin.STORES, f"{Phrase.TOO_FEW_STORES}|{Phrase.TAKE_WRITES}|{Phrase.STORES_FULL}|{Phrase.NO_STATUS}"),
    (Origin.DATABASE, f"^primary:|{Phrase.CANNOT_QUERY}|{Phrase.NO_CONNECTION}|{Phrase.CANNOT_CONNECT}"),
    (Origin.LINE, r"^line-full:"),
    (Origin.SERVICE, f"{Phrase.NO_SERVER}|{Phrase.STOPPED}|{Phrase.SILENT}|{Phrase.STARTING}"),
    (Origin.SERVICE, rf"{Phrase.SERVER} (\({Phrase.PROCESS}|{Phrase.ENDED}|{Phrase.FAILED})"),
    (Origin.AGENT, rf"{Phrase.AGENT} \S+ {Phrase.NOT_CONNECTED}"),
    (Origin.SETTING, Phrase.NOT_LISTED),
)
_ANY: Final = tuple(Origin)
_STORES_OR_DATABASE: Final = (Origin.STORES, Origin.DATABASE)
# What can explain a finding. The first match applies.
_EXPLANATIONS: Final = (
    (f"^protection: .*{Phrase.SERVER} {Phrase.ENDED}", ()),
    (rf"^(protection|guard|guard-not-acting|commit-wait):|^commit-wait/\S+ {Phrase.GOES_ON}", _ANY),
    (f"^store/|^store-room/.* {Phrase.STORE_FULL}|^store-key/", (Origin.STORES,)),
    (f"^loss-unknown: .*{Phrase.CANNOT_READ}", (Origin.STORES,)),
    (r"^files/\S+/failing: .*stores", (Origin.STORES, Origin.LINE)),
    (r"^files/\S+/(lag|pending|starting|not-awaited):", _ANY),
    (rf"^files/\S+/follows: files \S+ {Phrase.FILES_NOT_AWAITED}", _ANY),
    (f"^files-agent/|^commit-wait/.*{Phrase.AGENT}", (*_STORES_OR_DATABASE, Origin.SERVICE, Origin.AGENT)),
    (f"^commit-wait/.*({Phrase.NOT_STREAMING}|{Phrase.NOT_CONFIRMED})", _ANY),
    (
        f"^leader: .*({Phrase.SILENT}|{Phrase.NOT_REPORTED}|{Phrase.UNKNOWN}|{Phrase.NEW_EPOCH})",
        (*_STORES_OR_DATABASE, Origin.SERVICE),
    ),
    (f"^(snapshot: a snapshot {Phrase.OVERDUE}|snapshot-pending:)", _STORES_OR_DATABASE),
    (r"^line-slow:", (Origin.LINE,)),
)
# Of the findings that show one origin, these say the most.
_BEST_WITNESSES: Final = ("stores", "spool", "store-room", "store", "primary", "leader", "files-agent", "commit-wait")
_NEED_THE_LOG: Final = frozenset({"store", "snapshot", "scrub", "drill", "loss-unknown", "files"})  # kinds
_NO_ROOM: Final = re.compile(r"only ([\d.]+ k?B free|1?\d\.\d MB free|0 more files)")
_SHARED_SUBJECTS: Final = {"store-room": "store", "store-key": "store", "alerts-unreachable": "alerts"}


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
        explaining = next((each for each in origins if each in _explanations(fault)), None)
        groups.setdefault(own or explaining or _subject_among(fault, faults), []).append(fault)
    return tuple(event for key, members in groups.items() for event in _events(key, members, shown))


def interrupts(finding: Finding) -> bool:
    """Decide whether a finding says that new changes are not saved or not protected, or that this is unknown."""
    return finding.severity.rank > Severity.WARNING.rank and _OF_COMMITS.fullmatch(finding.id) is not None


def is_symptom(finding: Finding) -> bool:
    """Decide whether a finding says only that commits are affected, and not why."""
    return _explanations(finding) == _ANY


def is_full_disk(finding: Finding) -> bool:
    """Decide whether a disk is so full that it can have stopped PostgreSQL, which needs 16 MB for a file of WAL."""
    return finding.kind in {"own-disk", "primary-disk"} and _NO_ROOM.search(finding.cause) is not None


def subject_of(finding: Finding) -> str:
    """Name what a finding is about. Findings about one store, one disk or one change of the settings share a name."""
    if ON_OWN_DISK in finding.text:
        return "own-disk"
    if finding.kind in {"settings-outdated", "clock"}:
        return finding.kind
    if finding.kind in _SHARED_SUBJECTS:
        return _SHARED_SUBJECTS[finding.kind] + finding.id.removeprefix(finding.kind)
    return finding.id


def _subject_among(fault: Finding, faults: Sequence[Finding]) -> str:
    """Return a fault's subject. The forecast that a disk will be full belongs to a disk that already is."""
    is_forecast = fault.id == "slots" and Phrase.FILLS_DISK in fault.text
    return subject_of(next(filter(is_full_disk, faults), fault) if is_forecast else fault)


def _origin_shown_by(fault: Finding, faults: Sequence[Finding]) -> Origin | None:
    """Return the part that has failed according to this fault, if it names one."""
    if _is_failed_store(fault):
        failed = {each.id.partition("/")[2] for each in faults if _is_failed_store(each)}
        return Origin.STORES if len(failed) >= QUORUM else None
    if fault.origin is not None:
        return fault.origin
    if not interrupts(fault):
        return None
    return next((origin for origin, sign in _SIGNS if re.search(sign, _line(fault))), None)


def _is_failed_store(fault: Finding) -> bool:
    """Decide whether a fault says that one store takes no commits."""
    if fault.kind == "store-room":
        return Phrase.STORE_FULL in fault.text
    return fault.kind == "store" and " is behind" not in fault.text


def _root_origins(shown: dict[Finding, Origin | None]) -> list[Origin]:
    """Return the failed parts, without those whose faults all follow from the failure of another."""
    roots: list[Origin] = []
    for origin in Origin:
        witnesses = (fault for fault, each in shown.items() if each is origin)
        if any(set(roots).isdisjoint(_explanations(each)) for each in witnesses):
            roots.append(origin)
    return roots


def _explanations(fault: Finding) -> tuple[Origin, ...]:
    """Return the parts whose failure would cause this fault."""
    return fault.explained_by or next((origins for sign, origins in _EXPLANATIONS if re.search(sign, _line(fault))), ())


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


def _line(fault: Finding) -> str:
    """Return the text in which the rules search."""
    return f"{fault.id}: {fault.text}"
