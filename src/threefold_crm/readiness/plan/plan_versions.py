"""The approved versions of the whole plan. Each keeps its document, so it can be printed as it was approved."""

from __future__ import annotations

import hashlib
import json
from dataclasses import replace
from datetime import datetime
from typing import Final

from threefold.kernel.errors import NotFound
from threefold.ui.printing.document import Document
from threefold_crm.model.crm_errors import Conflict, Stale
from threefold_crm.readiness.plan import approved_scripts, plan_rows
from threefold_crm.readiness.plan.plan_contents import Plan
from threefold_crm.readiness.plan.plan_reading import read_plan
from threefold_crm.readiness.plan.printed_plan import document_of
from threefold_crm.request_context import Connection, Row, Tx

_RELOAD: Final = "reload the page, read it again, and approve it then"


async def approve(tx: Tx, note: str = "", digest: str = "") -> Row:
    """Approve the plan as a new version. ``digest``: of the plan that the administrator has read; empty: not checked.

    An unchanged plan can be approved again, which records a review. Raises Forbidden, Conflict, Stale.
    """
    await plan_rows.begin_change(tx)
    plan = await read_plan(tx.connection)
    if plan.is_empty:
        raise Conflict("the plan is empty", hint="add the people who decide and the steps first")
    if digest and digest != plan.digest:
        raise Stale("the plan has changed since you opened it", hint=_RELOAD)
    return await plan_rows.insert(tx, "plan_versions", next_version(plan, tx.actor.name, tx.now, note))


def next_version(plan: Plan, approved_by: str, at: datetime, note: str) -> Row:
    """The row that approves the plan."""
    number = plan.approval["number"] + 1 if plan.approval else 1
    row = {"number": number, "approved_by": approved_by, "created_at": at, "note": note, "digest": plan.digest}
    return row | {"document": json.dumps(document_of(replace(plan, approval=row)).as_record())}


def drafts_token(plan: Plan) -> str:
    """Identifies the drafts on a page."""
    return hashlib.sha256(repr([(row["id"], row["version"]) for row in plan.unapproved]).encode()).hexdigest()


async def approve_drafts(tx: Tx, token: str) -> int:
    """Approve all draft scripts, and return their number. Raises Stale if ``token`` is of other drafts."""
    await plan_rows.begin_change(tx)
    plan = await read_plan(tx.connection)
    if token != drafts_token(plan):
        raise Stale("the drafts have changed since you opened them", hint=_RELOAD)
    for row in plan.unapproved:
        await approved_scripts.approve(tx, row["id"], row["version"])
    return len(plan.unapproved)


async def document_at(connection: Connection, number: int) -> Document:
    """Read the document that was stored with a version of the plan. Raises NotFound."""
    cursor = await connection.execute("SELECT document FROM crm.plan_versions WHERE number = %s", [number])
    row = await cursor.fetchone()
    if row is None:
        raise NotFound("version of the plan not found", hint="the page Plan lists its versions")
    return Document.from_record(json.loads(row["document"]))
