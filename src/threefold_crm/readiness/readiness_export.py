"""The plan and the current incidents as plain data for JSON. It only reads, so it works on a standby.

The stores keep this form, so its field names are part of a format. No erasure reaches the stores, so the export has
counts and sums of customers, and none of their names or addresses. The same data gives the same export.
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any, Final
from uuid import UUID

from threefold.ui.printing.document import DocumentSection
from threefold_crm.readiness.damage import estimates as damage
from threefold_crm.readiness.incidents import incidents, resolution
from threefold_crm.readiness.incidents.timeline_entries import as_entry
from threefold_crm.readiness.plan.plan_reading import export_plan
from threefold_crm.request_context import Connection, Row

# The open incidents, and of the others the five with the newest entries in the last 30 days.
_CURRENT: Final = """
    WITH recent AS (
        SELECT i.id FROM crm.incidents i, LATERAL (SELECT max(at) FROM crm.incident_entries WHERE incident_id = i.id) e
        WHERE state <> 'open' AND duplicate_of IS NULL AND e.max > now() - interval '30 days'
        ORDER BY e.max DESC, i.id LIMIT 5)
    SELECT *, date_bin('15 minutes', now(), '2000-01-01Z') AS quarter_hour, (
        SELECT count(*) FROM crm.incident_entries
        WHERE incident_id = ANY (ARRAY(SELECT id FROM crm.incidents WHERE i.id IN (id, duplicate_of)))) AS entries
    FROM crm.incidents i
    WHERE duplicate_of IS NULL AND (state = 'open' OR id IN (TABLE recent)) ORDER BY began_at DESC, id"""


@dataclass(slots=True)
class _Kept:
    """The estimate and the export of one incident, which are kept between calls of `export`.

    ``key`` holds the facts that ``estimate`` is for. ``entries`` is the length of the timeline in ``exported``.
    """

    key: tuple[object, ...]
    estimate: DocumentSection
    entries: int = -1
    exported: list[dict[str, Any]] = field(default_factory=list)


Estimates = dict[UUID, _Kept]


async def export(connection: Connection, estimates: Estimates | None = None) -> dict[str, Any]:
    """Return the plan and the current incidents as plain data for JSON.

    ``estimates`` is a dict that the caller keeps between calls, and that is empty at first. Estimating the damage scans
    deals and issues. With ``estimates`` that happens once in a quarter of an hour, and when the incident's times or
    state change. A resolved incident is read again only then, and after a new entry.
    """
    plan = await export_plan(connection)
    estimates = {} if estimates is None else estimates
    current = await (await connection.execute(_CURRENT)).fetchall()
    for gone in estimates.keys() - {row["id"] for row in current}:
        del estimates[gone]
    exported = []
    for incident in current:
        kept = await _estimated(connection, incident, estimates)
        if incident["state"] == "open" or kept.entries != incident["entries"]:
            kept.exported = await _with_duplicates(connection, incident, plan["objectives"], kept.estimate)
            kept.entries = incident["entries"]
        exported += kept.exported
    return {"plan": plan, "incidents": exported}


async def _estimated(connection: Connection, incident: Row, estimates: Estimates) -> _Kept:
    key = tuple(incident[name] for name in ("quarter_hour", "state", "began_at", "restored_at", "resolved_at"))
    if incident["id"] not in estimates or estimates[incident["id"]].key != key:
        now = max(incident["quarter_hour"], incident["began_at"], incident["restored_at"] or incident["began_at"])
        estimates[incident["id"]] = _Kept(key, await damage.section(connection, incident["id"], now=now))
    return estimates[incident["id"]]


async def _with_duplicates(
    connection: Connection, incident: Row, objectives: Mapping[str, int | None], estimate: DocumentSection
) -> list[dict[str, Any]]:
    """A duplicate has no entries: they are in the timeline of the incident that it was joined to."""
    read = await resolution.read(connection, incident, objectives)
    document = await resolution.document(connection, read, estimate, with_timeline=False)
    record = json.loads(json.dumps(document.as_record()))  # with lists, as a reader gets it back
    duplicates = await incidents.duplicates_of(connection, incident["id"])
    return [
        _facts(incident) | {"entries": [as_entry(row) for row in read.entries], "document": record},
        *(_facts(row) | {"entries": [], "document": record} for row in duplicates),
    ]


def _facts(incident: Row) -> dict[str, Any]:
    return {
        "id": str(incident["id"]),
        **{name: incident[name] for name in ("title", "scenario", "state", "exercise")},
        "began_at": incident["began_at"].isoformat(),
        "duplicate_of": str(incident["duplicate_of"]) if incident["duplicate_of"] else None,
    }
