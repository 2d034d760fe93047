"""The history of the plan, from the data log: who changed what, and when."""

from __future__ import annotations

from typing import Any, Final

from psycopg import sql

from threefold_crm.model.record_types import Field, FieldType
from threefold_crm.readiness.plan.part_types import LABELS, PARTS, SCRIPTS, STEPS, PlanPart, text_of
from threefold_crm.request_context import Connection, Row

_PARTS: Final = {part.table: part for part in PARTS.values()}
# crm.log has no index on `kind`, so the entries are found by the ids of their rows.
_HISTORY: Final = """
    SELECT l.kind, l.record_id, l.op, l.at, l.changes, e.title, e.scenario, e.number,
           coalesce(e.approved_by, u.full_name) AS who, e.removed AND l.version = e.version AS restorable
    FROM ({}
          UNION ALL SELECT id, version, title, scenario, false, number, approved_by FROM crm.plan_script_versions
          UNION ALL SELECT id, version, note, NULL, false, number, approved_by FROM crm.plan_versions
    ) e (id, version, title, scenario, removed, number, approved_by)
    CROSS JOIN LATERAL (SELECT * FROM crm.log WHERE record_id = e.id OFFSET 0) l
    LEFT JOIN crm.users u ON u.id = l.actor
    ORDER BY l.at DESC, l.position DESC OFFSET %s LIMIT %s
"""
_ENTRIES: Final = "SELECT id, version, {}, {}, deleted_at IS NOT NULL, NULL::integer, NULL::text FROM {}"


async def changes(connection: Connection, *, offset: int, limit: int) -> list[Row]:
    """The changes, newest first, each with at, who, what, title and changes (label, old, new).

    ``restore``: for a removed entry, its part and its id as a path; else empty.
    """
    entries = sql.SQL(" UNION ALL ").join(
        sql.SQL(_ENTRIES).format(
            sql.Identifier(part.title),
            sql.SQL("scenario" if part in (STEPS, SCRIPTS) else "NULL::text"),
            sql.Identifier("crm", part.table),
        )
        for part in PARTS.values()
    )
    cursor = await connection.execute(sql.SQL(_HISTORY).format(entries), [offset, limit])
    return [_described(row) for row in await cursor.fetchall()]


def _described(row: Row) -> Row:
    title = f"{LABELS['scenario'].get(row['scenario'], '')}: {row['title']}" if row["scenario"] else row["title"]
    entry = {"at": row["at"], "who": row["who"] or "The system", "title": title, "changes": [], "restore": ""}
    part = _PARTS.get(row["kind"])
    if part is None:
        of = "the plan" if row["kind"] == "plan_versions" else "a script"
        return entry | {"what": f"approved version {row['number']} of {of}"}
    changed = row["changes"] or {}
    article = "an" if part.one[0] in "aeiou" else "a"
    return entry | {
        "what": f"{_verb(row['op'], changed)} {article} {part.one}",
        "changes": _field_changes(part, changed),
        "restore": f"{part.name}/{row['record_id']}" if row["restorable"] else "",
    }


def _verb(op: str, changed: Row) -> str:
    if op == "create":
        return "added"
    if "deleted_at" in changed:
        return "removed" if changed["deleted_at"][1] else "restored"
    return "moved" if "position" in changed else "changed"


def _field_changes(part: PlanPart, changed: Row) -> list[tuple[str, ...]]:
    return [
        (field.title, *(_shown(field, value) for value in changed[field.name]))
        for field in part.fields
        if field.name in changed
    ]


def _shown(field: Field, value: Any) -> str:
    if field.type is FieldType.BOOLEAN:
        return "yes" if value else "no"
    return LABELS.get(field.name, {}).get(value) or text_of(field, value)
