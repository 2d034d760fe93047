"""The changes on the page of an incident, and their forms. After each change the live parts of the page reload.

All fields of a form are checked before an error is raised.
"""

from __future__ import annotations

import json
from collections.abc import Awaitable, Callable, Iterable, Mapping
from typing import Any, Final
from uuid import UUID

from fastapi import APIRouter, Request, Response

from threefold_crm.crm_services import desk_of, is_desk, offers_of
from threefold_crm.model.crm_errors import Conflict, Invalid
from threefold_crm.model.field_validation import parse_text
from threefold_crm.model.record_types import Field, FieldType
from threefold_crm.pages import form_input, record_forms
from threefold_crm.pages.record_forms import writing_of
from threefold_crm.pages.rendering import redirect_reply, to_response
from threefold_crm.pages.staff import id_of, require_staff, with_message
from threefold_crm.readiness.incidents import filed_timeline, incident_steps, incidents
from threefold_crm.readiness.incidents.timeline_entries import MAX_TEXT
from threefold_crm.readiness.outreach.texts import MAX_BODY, MAX_SUBJECT
from threefold_crm.readiness.plan import placeholders
from threefold_crm.readiness.plan.part_types import SCENARIOS
from threefold_crm.request_context import CurrentContext, Reply, RequestContext, Tx

_SCENARIO: Final = Field("scenario", FieldType.CHOICE, required=True, choices=tuple(SCENARIOS))
_SUMMARY: Final = Field("summary", FieldType.LONG, maximum=MAX_TEXT, default="")
_STEP_TEXT: Final = Field("text", required=True, maximum=1000)
_IN_THE_PAST: Final = ("began_at", "restored_at")  # "Friday" means the latest Friday

OWNER: Final = (Field("owner", default=""),)
NEXT_UPDATE: Final = (Field("next_update_at", FieldType.TIME),)
PUBLIC_TEXT: Final = (Field("public_text", FieldType.LONG, maximum=MAX_SUBJECT + MAX_BODY, default=""),)
NEW: Final = (
    _SCENARIO,
    Field("title", default=""),
    _SUMMARY,
    Field("began_at", FieldType.TIME),
    Field("exercise", FieldType.BOOLEAN),
)
FACTS: Final = (
    _SCENARIO,
    Field("title", required=True),
    _SUMMARY,
    Field("began_at", FieldType.TIME, required=True),
    Field("restored_at", FieldType.TIME),
)
ENTRY: Final = (
    Field("kind", FieldType.CHOICE, required=True, choices=("note", "decision")),
    Field("text", FieldType.LONG, required=True, maximum=MAX_TEXT),
)
STEP: Final = (_STEP_TEXT, *OWNER)
ACTION: Final = (_STEP_TEXT, Field("owner", required=True), Field("due_on", FieldType.DATE, required=True))
RESOLUTION: Final = (Field("note", FieldType.LONG, maximum=2000, default=""), Field("anyway", FieldType.BOOLEAN))
FINDINGS: Final = tuple(Field(name, FieldType.LONG, maximum=MAX_TEXT, default="") for name in ("causes", "went_well"))

router = APIRouter(include_in_schema=False)


def values_of(fields: Iterable[Field], texts: Mapping[str, str]) -> dict[str, Any]:
    """Read the values of the fields from an incident's form. Raises Invalid with one message per invalid field."""
    values: dict[str, Any] = {}
    wrong: dict[str, str] = {}
    for field in fields:
        text = texts.get(field.name, "").strip()
        try:
            if text and field.name in _IN_THE_PAST:
                values[field.name] = parse_text(field, text, writing_of(texts, past=True))
            else:
                values[field.name] = record_forms.value_of(field, {**texts, field.name: text})
        except ValueError as error:
            wrong[field.name] = str(error)
    if wrong:
        raise Invalid("; ".join(f"{name}: {text}" for name, text in wrong.items()), wrong, hint="correct it")
    return values


def changes_of(fields: Iterable[Field], texts: Mapping[str, str]) -> dict[str, Any]:
    """The fields that the user changed, so that a colleague's change of another field stays. Raises Invalid."""
    sent = [field for field in fields if field.name in texts]
    changed = record_forms.changed(sent, texts, record_forms.unpacked(texts["was"])) if "was" in texts else sent
    return values_of(changed, texts)


def form_of(fields: Iterable[Field], incident: Mapping[str, Any]) -> dict[str, Any]:
    """The context of a form that `changes_of` reads."""
    texts = record_forms.texts_of(fields, incident)
    return {"texts": texts, "was": record_forms.packed(texts)}


async def submitted(request: Request, ctx: RequestContext) -> dict[str, str]:
    """The fields of an employee's form."""
    require_staff(ctx.actor)
    return await form_input.fields(request)


async def saved(
    ctx: RequestContext, change: Callable[[Tx], Awaitable[object]], message: str, goto: str = ""
) -> Response:
    """Write a change. The response has the id of what it created, and suits both htmx and outbox-forms.js."""

    async def work(tx: Tx) -> Reply:
        created = await change(tx)
        if goto:
            return redirect_reply(goto, message)
        body = {"message": message} | ({"id": str(created)} if isinstance(created, UUID) else {})
        return Reply(200, json.dumps(body).encode(), headers={"HX-Trigger": "threefold:changed"})

    return with_message(to_response(await ctx.write(work)), message)


@router.post("/incidents")
async def open_incident(request: Request, ctx: CurrentContext) -> Response:
    values = values_of(NEW, await submitted(request, ctx))

    async def work(tx: Tx) -> Reply:
        row = await incidents.open_by_hand(tx, **values)
        if is_desk(request):
            await desk_of(request).note_silence(tx)
        message = (
            "The incident is open." if row["by_hand"] else "This incident was open already. Yours is joined to it."
        )
        return redirect_reply(f"/incidents/{row['id']}", message, id=str(row["id"]))

    return to_response(await ctx.write(work))


@router.post("/incidents/{incident}/edit")
async def change_facts(request: Request, ctx: CurrentContext, incident: str) -> Response:
    values, id_ = changes_of(FACTS, await submitted(request, ctx)), id_of(incident)
    return await saved(ctx, lambda tx: incidents.change(tx, id_, values), "Saved.", f"/incidents/{id_}")


@router.post("/incidents/{incident}/next-update")
async def set_next_update(request: Request, ctx: CurrentContext, incident: str) -> Response:
    values, id_ = values_of(NEXT_UPDATE, await submitted(request, ctx)), id_of(incident)
    message = "The next update is set." if values["next_update_at"] else "No further update is promised."
    return await saved(ctx, lambda tx: incidents.change(tx, id_, values), message)


@router.post("/incidents/{incident}/public-text")
async def set_public_text(request: Request, ctx: CurrentContext, incident: str) -> Response:
    """Replace or remove what the desk's status page says about the incident."""
    values, id_ = values_of(PUBLIC_TEXT, await submitted(request, ctx)), id_of(incident)
    desk_of(request)
    if placeholders.unknown(values["public_text"] or "", ()):
        problem = "cannot have placeholders: all customers read the same text"
        raise Invalid(f"the text {problem}", {"public_text": problem}, hint="remove the words in braces")
    return await saved(ctx, lambda tx: incidents.change(tx, id_, values), "Saved.", f"/incidents/{id_}")


@router.post("/incidents/{incident}/entries")
async def write_entry(request: Request, ctx: CurrentContext, incident: str) -> Response:
    values, id_ = values_of(ENTRY, await submitted(request, ctx)), id_of(incident)

    async def write(tx: Tx) -> UUID:
        return await filed_timeline.add_entry(tx, (await incidents.leading(tx.connection, id_))["id"], **values)

    return await saved(ctx, write, f"The {values['kind']} is in the timeline.")


@router.post("/incidents/{incident}/calls")
async def request_calls(request: Request, ctx: CurrentContext, incident: str) -> Response:
    to, id_ = (await submitted(request, ctx)).get("to", ""), id_of(incident)
    if not offers_of(request).calls:
        raise Conflict("no telephone system is set up", hint="add the section [calls] to the desk's settings")
    return await saved(ctx, lambda tx: incidents.request_calls(tx, id_, to), "The request is saved.")


@router.post("/incidents/{incident}/steps")
async def add_step(request: Request, ctx: CurrentContext, incident: str) -> Response:
    values, id_ = values_of(STEP, await submitted(request, ctx)), id_of(incident)
    return await saved(ctx, lambda tx: incident_steps.add(tx, id_, **values), "The step is added.")


@router.post("/incidents/{incident}/steps/{step}/owner")
async def assign_step(request: Request, ctx: CurrentContext, incident: str, step: str) -> Response:
    owner = values_of(OWNER, await submitted(request, ctx))["owner"]
    message = f"Assigned to {owner}." if owner else "The owner is removed."
    return await saved(ctx, lambda tx: incident_steps.assign(tx, id_of(incident), id_of(step), owner), message)


@router.post("/incidents/{incident}/steps/{step}/done")
async def finish_step(request: Request, ctx: CurrentContext, incident: str, step: str) -> Response:
    done = (await submitted(request, ctx)).get("done") != "false"
    message = "Marked as done." if done else "Marked as open."
    return await saved(ctx, lambda tx: incident_steps.finish(tx, id_of(incident), id_of(step), done=done), message)


@router.post("/incidents/{incident}/join")
async def join(request: Request, ctx: CurrentContext, incident: str) -> Response:
    """Join the incident that the form names in ``duplicate`` to this one."""
    duplicate = id_of((await submitted(request, ctx)).get("duplicate", ""))
    return await saved(ctx, lambda tx: incidents.join(tx, duplicate, id_of(incident)), "The incidents are joined.")


@router.post("/incidents/{incident}/separate")
async def separate(ctx: CurrentContext, incident: str) -> Response:
    require_staff(ctx.actor)
    return await saved(ctx, lambda tx: incidents.separate(tx, id_of(incident)), "The incidents are separate again.")
