"""Incidents and their timelines, merged from the CRM's export and the entries in the stores. Pure."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field, replace
from datetime import datetime, timedelta
from typing import Any, Final
from uuid import UUID, uuid5

from threefold.features.plan.plan_copies import Json
from threefold.kernel.parsing.json_records import Mandatory, reader_of

AUTOMATIC: Final = "Threefold"  # the author of the entries that no person wrote
KEPT_FOR: Final = timedelta(days=90)  # failure_entries.py needs the incidents of the last two months
STATE_KINDS: Final = frozenset({"resolved", "reopened"})


@dataclass(frozen=True, slots=True)
class IncidentEntry:
    """One entry of a timeline. The stores and the CRM share its form, so the field names are part of a format."""

    id: str
    incident: str
    at: datetime
    kind: str
    text: str
    author: Mandatory[str] = AUTOMATIC
    data: Mandatory[Json] = field(default_factory=dict)

    def as_record(self) -> dict[str, Any]:
        names = ("id", "incident", "kind", "text", "author", "data")
        return {"at": self.at.isoformat(), **{name: getattr(self, name) for name in names}}


@dataclass(frozen=True, slots=True)
class Ids:
    """Derives the ids of incidents and entries, so that every process of one system gives an event the same id."""

    namespace: UUID

    def of(self, *parts: object) -> str:
        return str(uuid5(self.namespace, ascii(parts)))


@dataclass(frozen=True, slots=True)
class Incident:
    """An incident with the entries of its timeline.

    ``document`` is the CRM's summary, and None until the CRM has the incident. ``ids`` holds its own id and those of
    its duplicates.
    """

    id: str
    title: str
    scenario: str
    state: str
    began_at: datetime
    ids: frozenset[str]
    entries: tuple[IncidentEntry, ...] = ()
    exercise: bool = False
    document: Json | None = None

    @property
    def is_open(self) -> bool:
        return self.state == "open"

    def is_open_after(self, moment: datetime) -> bool:
        """Whether it is open, or was resolved at or after ``moment``."""
        return self.is_open or any(entry.kind == "resolved" and entry.at >= moment for entry in self.entries)

    def of_kind(self, *kinds: str) -> list[IncidentEntry]:
        return [entry for entry in self.entries if entry.kind in kinds]


def merged(exported: Sequence[Json], stored: Iterable[IncidentEntry]) -> list[Incident]:
    """All incidents: the open ones first, and then the newest first."""
    by_incident: dict[str, list[IncidentEntry]] = {}
    for entry in stored:
        by_incident.setdefault(entry.incident, []).append(entry)
    incidents = [_exported(each, exported) for each in exported if not each.get("duplicate_of")]
    known = {id_ for incident in incidents for id_ in incident.ids}
    known |= {str(each.data.get("duplicate")) for own in by_incident.values() for each in own if each.kind == "joined"}
    for id_, entries in by_incident.items():
        opened = next((entry for entry in entries if entry.kind == "opened"), None)
        if opened is not None and id_ not in known:
            incidents.append(incident_of(opened))
    complete = (_with(each, [entry for id_ in each.ids for entry in by_incident.get(id_, ())]) for each in incidents)
    return sorted(complete, key=lambda each: (each.is_open, each.began_at, each.id), reverse=True)


def state_changes(incidents: Iterable[Incident], stored: Iterable[IncidentEntry]) -> list[IncidentEntry]:
    """The CRM's entries that resolve, reopen or join an incident that was opened in the stores.

    The stores need them: otherwise the incident would count as open again when the export no longer has it.
    """
    stored = list(stored)
    known, opened = {entry.id for entry in stored}, {entry.incident for entry in stored if entry.kind == "opened"}
    changes = (entry for each in incidents if each.ids & opened for entry in each.of_kind(*STATE_KINDS, "joined"))
    return [entry for entry in changes if entry.id not in known]


def expired(exported: Sequence[Json], stored: Iterable[IncidentEntry], filed: set[str], now: datetime) -> list[str]:
    """The ids of the entries that the stores need not keep: their incident is old, filed, and not open in the CRM."""
    stored = list(stored)
    needed = {each["id"] for each in exported if each["state"] == "open"}
    needed |= {entry.incident for entry in stored if entry.id not in filed or now - entry.at < KEPT_FOR}
    return [entry.id for entry in stored if entry.incident not in needed]


def _exported(record: Json, exported: Sequence[Json]) -> Incident:
    duplicates = (each["id"] for each in exported if each.get("duplicate_of") == record["id"])
    return Incident(
        id=record["id"],
        title=record["title"],
        scenario=record["scenario"],
        state=record["state"],
        began_at=datetime.fromisoformat(record["began_at"]),
        ids=frozenset({record["id"], *duplicates}),
        entries=tuple(map(reader_of(IncidentEntry), record["entries"])),
        exercise=bool(record.get("exercise")),
        document=record["document"],
    )


def incident_of(entry: IncidentEntry) -> Incident:
    """The incident that an entry opens, without entries. Raises KeyError, TypeError or ValueError if it is invalid."""
    data = entry.data
    began_at = datetime.fromisoformat(data["began_at"])
    ids = frozenset({entry.incident})
    return Incident(entry.incident, data["title"], data["scenario"], "open", began_at, ids)


def _with(incident: Incident, stored: list[IncidentEntry]) -> Incident:
    """Add the entries that the export lacks. They change the state if they are its last change."""
    known = {entry.id for entry in incident.entries}
    entries = [*incident.entries, *(entry for entry in stored if entry.id not in known)]
    entries.sort(key=lambda entry: (entry.at, {"opened": 0, "detected": 1}.get(entry.kind, 2)))
    last = next((entry for entry in reversed(entries) if entry.kind in STATE_KINDS), None)
    state = incident.state
    if last is not None and last.id not in known:
        state = "open" if last.kind == "reopened" else "resolved"
    return replace(incident, entries=tuple(entries), state=state)
