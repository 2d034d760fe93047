"""The messages about a system's faults, and which channels still lack each. No I/O.

Copies are merged without loss: messages are only added, and channels are only removed from ``pending``. So a process
can continue with its own copy while the stores are unavailable.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field, replace
from typing import Any, Final, Literal

from threefold.kernel.output.finding import Finding, Severity
from threefold.kernel.parsing.json_records import Mandatory, from_json
from threefold.protect.reports.stored_findings import facts_record, with_facts

EVENT: Final = "event/"  # the prefix of the entries about events (event_rules.py)
_MAX_SKEW_S: Final = 900.0
_MAX_ENTRIES: Final = 200  # and the newest entry of each fault

Stage = Literal["began", "worse", "continues", "reminder", "over"]


@dataclass(frozen=True, slots=True)
class Telling:
    """What an entry about an event adds. ``lead`` is the message's fault, and ``faults`` has ids with their texts."""

    stage: Mandatory[Stage] = "began"
    lead: Mandatory[str] = ""
    meaning: Mandatory[str] = ""
    points: Mandatory[tuple[str, ...]] = ()
    faults: Mandatory[tuple[tuple[str, str], ...]] = ()


@dataclass(frozen=True, slots=True, kw_only=True)
class FaultEntry:
    """The beginning or the end of a fault. Times are Unix times; ``at`` orders the entries of one fault."""

    id: str
    fault: str
    began: bool
    at: float
    since: float
    text: str
    hint: str
    sender: str
    pending: tuple[str, ...]
    critical: bool = False  # earlier releases do not record it
    happened: float = 0.0  # the observed time, if ``at`` is later: for the end of an event, or after a wrong clock
    in_event: bool = False  # the grouped receivers learn of this fault through an event
    telling: Telling = Telling()
    facts: Mapping[str, Any] | None = field(default=None, compare=False)  # of the finding; None: an earlier release's

    @property
    def time(self) -> float:
        """Return the time that a message states for this entry."""
        return self.happened or self.at

    @property
    def is_event(self) -> bool:
        """Return whether the entry is about an event, and not about a single fault."""
        return self.fault.startswith(EVENT)

    @property
    def finding(self) -> Finding:
        """Return the finding that the entry has recorded."""
        if not self.began:
            severity = Severity.OK
        elif self.critical:
            severity = Severity.CRITICAL
        else:
            severity = Severity.UNKNOWN if self.fault == "protection" else Severity.WARNING
        return with_facts(Finding(self.fault, severity, self.text, self.hint), self.facts)


def entry_from(record: Mapping[str, Any]) -> FaultEntry:
    """Read a stored entry. An earlier release that has rewritten the log has dropped the fields that it lacks."""
    entry = from_json(FaultEntry, record)
    if "telling" not in record and entry.fault.startswith(EVENT):
        return replace(entry, telling=Telling("began" if entry.began else "over", entry.fault.removeprefix(EVENT)))
    return entry


class FaultLog:
    def __init__(self) -> None:
        self.entries: list[FaultEntry] = []  # oldest first

    def newest(self) -> dict[str, FaultEntry]:
        return {entry.fault: entry for entry in self.entries}

    def open_faults(self) -> set[str]:
        return {fault for fault, entry in self.newest().items() if entry.began and not entry.is_event}

    def merge(self, entries: Iterable[FaultEntry]) -> None:
        by_id = {entry.id: entry for entry in self.entries}
        for entry in entries:
            known = by_id.get(entry.id, entry)
            by_id[entry.id] = replace(known, pending=tuple(name for name in known.pending if name in entry.pending))
        self.entries = sorted(by_id.values(), key=lambda entry: (entry.at, entry.id))
        newest = self.newest()
        self.entries[:-_MAX_ENTRIES] = [each for each in self.entries[:-_MAX_ENTRIES] if newest[each.fault] is each]

    def next_entry(
        self, finding: Finding, entry_id: str, at: float, sender: str, channels: tuple[str, ...]
    ) -> FaultEntry:
        """Build the entry for a change. It follows the fault's previous entry even if the clocks differ."""
        before = self.newest().get(finding.id)
        position = max(at, before.at + 0.001) if before else at
        happened = at if position - at > _MAX_SKEW_S else 0.0

        # An end has the start and the gravity of the fault that it ends.
        since = happened or position
        critical = finding.severity is Severity.CRITICAL
        if before and not finding.is_fault:
            since = min(before.since, since)
            critical = before.critical

        # An entry has one text for the cause and the consequence.
        plain_text = "" if finding.plain.text == finding.text else finding.plain.text
        return FaultEntry(
            id=entry_id,
            fault=finding.id,
            began=finding.is_fault,
            at=position,
            since=since,
            text=finding.text,
            hint=str(finding.remedy),
            sender=sender,
            pending=channels,
            critical=critical,
            happened=happened,
            facts=facts_record(replace(finding, plain_cause=plain_text, plain_consequence="")),
        )

    def delivered(self, entry: FaultEntry, channel: str) -> None:
        self.merge([replace(entry, pending=tuple(name for name in entry.pending if name != channel))])
