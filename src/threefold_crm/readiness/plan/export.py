"""The plan as plain data for JSON. The stores keep this form, so its field names are part of a format."""

from __future__ import annotations

import json
from typing import Any

from threefold.kernel.parsing.time_text import iso
from threefold_crm.readiness.plan import tables
from threefold_crm.readiness.plan.contents import Entry, Plan, objectives_of, substitute_of
from threefold_crm.readiness.plan.findings import findings_of
from threefold_crm.readiness.plan.parts import BOARD, PRIORITIES
from threefold_crm.readiness.plan.printed import document_of
from threefold_crm.readiness.plan.reading import read_plan
from threefold_crm.readiness.plan.scenarios import SCENARIOS
from threefold_crm.request_context import Connection


async def export_plan(connection: Connection) -> dict[str, Any]:
    """The current plan, including changes since its approval. The same data gives the same result.

    ``steps`` and ``scripts`` have a list for each key of ``scenarios``. ``scripts`` has approved versions only.
    """
    plan = await read_plan(connection)
    return {
        **summary_of(plan),
        "board": [_member(row) for row in plan.board],
        "steps": {
            key: [_pick(row, "text", "owner") for row in plan.steps if row["scenario"] == key] for key in SCENARIOS
        },
        "scripts": {key: [_script(row) for row in plan.scripts if row["scenario"] == key] for key in SCENARIOS},
        "document": json.loads(json.dumps(document_of(plan).as_record())),  # with lists, as a reader gets it back
    }


async def board(connection: Connection) -> list[dict[str, Any]]:
    """The board as in `export_plan`, in one query."""
    return [_member(row) for row in await tables.listed(connection, BOARD)]


async def objectives(connection: Connection) -> dict[str, int | None]:
    """The objectives as in `export_plan`, in one query."""
    return objectives_of(await tables.listed(connection, PRIORITIES))


def summary_of(plan: Plan) -> dict[str, Any]:
    """The approval, the objectives and the findings. A plan that was never approved has version 0."""
    approval = plan.approval
    return {
        "version": approval["number"] if approval else 0,
        "approved_by": approval["approved_by"] if approval else None,
        "approved_at": iso(approval["created_at"]) if approval else None,
        "changed_since_approval": plan.changed_since_approval,
        "objectives": plan.objectives,
        "findings": [finding.text for finding in findings_of(plan)],
        "scenarios": dict(SCENARIOS),
    }


def _pick(row: Entry, *names: str) -> dict[str, Any]:
    return {name: row[name] for name in names}


def _member(row: Entry) -> dict[str, Any]:
    first, second = (row["phone"], row["other_phone"]) if row["phone"] else (row["other_phone"], "")
    numbers = {"phone": first, "other_phone": second}
    return {**_pick(row, "name", "role", "email"), **numbers, "substitute": substitute_of(row)}


def _script(row: Entry) -> dict[str, Any]:
    return {"id": str(row["id"]), **_pick(row, "title", "channel", "language", "subject", "body", "version")}
