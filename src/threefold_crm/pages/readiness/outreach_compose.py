"""A new message to customers: its preview, a test to oneself, and its start."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping
from typing import Any, Final
from uuid import UUID

from fastapi import APIRouter, Request, Response

from threefold_crm.mail_out import limits, outreach_mail
from threefold_crm.mail_out.compose import DESK_FOOTER, OPT_OUT_FOOTER
from threefold_crm.model.errors import Invalid
from threefold_crm.pages import forms
from threefold_crm.pages.readiness import outreach_forms
from threefold_crm.pages.rendering import redirect_reply, render, to_response
from threefold_crm.pages.staff import error_alert, id_of, require_staff, with_message
from threefold_crm.readiness.incidents import opening
from threefold_crm.readiness.outreach import audience, messages, texts
from threefold_crm.readiness.outreach import audience as scopes
from threefold_crm.readiness.outreach.audience import Audience
from threefold_crm.readiness.outreach.messages import Draft, Wording
from threefold_crm.readiness.plan import placeholders
from threefold_crm.readiness.plan.scripts import approved_scripts
from threefold_crm.request_context import Connection, CurrentContext, Reply, RequestContext, Row, Tx

router = APIRouter(include_in_schema=False)

_TEMPLATE: Final = "readiness/outreach_compose.html"
_OFTEN_EMPTY: Final = {"company": "an account", "product": "a product", "issue": "an open issue"}


async def form_context(connection: Connection, incident: Row, sent: Mapping[str, str]) -> dict[str, Any]:
    """The context of the form without a preview. ``sent``: its fields."""
    earlier = await messages.of_incident(connection, incident["id"])
    scripts = await approved_scripts(connection, incident["scenario"], "mail")
    scripts.sort(key=lambda each: texts.language_of(each["language"]) != "en")  # the first one is preselected
    return {
        "incident": incident,
        "sent": sent,
        "number": len(earlier) + 1,
        "scripts": scripts,
        "scripts_by_language": texts.by_language(scripts),
        "translations": {
            each["id"]: outreach_forms.translations({**sent, "script": str(each["id"])}, scripts) for each in scripts
        },
        "obstacle": await messages.obstacle(connection, incident, earlier[0] if earlier else None),
        "default_limit": earlier[0]["per_minute"] if earlier else messages.DEFAULT_PER_MINUTE,
        "placeholders": placeholders.PLACEHOLDERS,
        "waves": audience.WAVES,
        "errors": {},
        "alert": None,
        "preview": None,
    }


async def _read(connection: Connection, context: Mapping[str, Any]) -> tuple[Draft, Wording]:
    """Read the draft of a message from the sent form, and add the incident's values and scope.

    Raises Invalid if the draft is invalid, or uses a placeholder for which the incident has no suitable value.
    """
    incident_id = context["incident"]["id"]
    draft = outreach_forms.draft_from(context["sent"], context["scripts"])
    shared = await messages.shared_values(connection, incident_id)
    if draft.uses("next_update") and "next_update" not in shared:
        hint = "set “Next update to customers” on the Overview tab, or use a text without {next_update}"
        raise Invalid("the text names the next update, but the incident has no future time for it", hint=hint)
    if draft.uses("incident") and await messages.has_automatic_title(connection, incident_id):
        hint = "edit the title on the Overview tab, or use a text without {incident}"
        raise Invalid("the text quotes the incident's automatic title, which was written for your staff", hint=hint)
    return draft, Wording(draft.texts, shared, await scopes.scope_of(connection, incident_id))


async def _preview(connection: Connection, context: Mapping[str, Any]) -> dict[str, Any]:
    draft, wording = await _read(connection, context)
    found = await audience.preview(connection, Audience(wording.scope, context["incident"]["id"], context["number"]))
    readers: Counter[texts.Text] = Counter()
    examples: dict[texts.Text, UUID] = {}
    for language, (count, contact) in found.languages.items():
        text = texts.for_language(draft.texts, language)
        readers[text] += count
        examples.setdefault(text, contact)
    samples = []
    for text in filter(examples.__contains__, draft.texts):
        person = await outreach_mail.person_of(connection, examples[text])
        subject, body = await wording.for_person(connection, person)
        samples.append({"text": text, "readers": readers[text], "person": person, "subject": subject, "body": body})
    return {
        "counts": found.counts,
        "waves": found.waves,
        "samples": samples,
        "draft": draft,
        "whom": await scopes.describe_scope(connection, wording.scope),
        "minutes": -(-found.counts["will_be_told"] // draft.per_minute),
        "over_limit": await limits.warning(connection, found.counts["will_be_told"], draft.per_minute),
        "often_empty": {name: what for name, what in _OFTEN_EMPTY.items() if draft.uses(name)},
        "footer": "".join(OPT_OUT_FOOTER),
        "desk_footer": DESK_FOOTER,
        "digest": outreach_forms.digest_of(wording),
    }


async def _form(
    request: Request, ctx: RequestContext, incident_id: UUID, sent: Mapping[str, str], error: Invalid | None = None
) -> Response:
    """The form with its preview, or with what is wrong."""
    async with ctx.read() as connection:
        context = await form_context(connection, await opening.get(connection, incident_id), sent)
        try:
            context["preview"] = await _preview(connection, context)
        except Invalid as invalid:
            error = invalid
    for sample in context["preview"]["samples"] if context["preview"] else ():
        ctx.audit_view("contacts", sample["person"]["id"])
    if error is not None:
        context |= {"errors": error.fields, "alert": error_alert(error)}
    return render(request, _TEMPLATE, context, status=422 if error else 200)


@router.post("/incidents/{incident}/outreach/preview")
async def preview(request: Request, ctx: CurrentContext, incident: str) -> Response:
    require_staff(ctx.actor)
    return await _form(request, ctx, id_of(incident), await forms.fields(request))


@router.post("/incidents/{incident}/outreach/test")
async def send_test(request: Request, ctx: CurrentContext, incident: str) -> Response:
    """Send each text of the preview to the employee."""
    require_staff(ctx.actor)
    id_, sent = id_of(incident), await forms.fields(request)

    async def work(tx: Tx) -> Reply:
        context = await form_context(tx.connection, await opening.get(tx.connection, id_), sent)
        shown = await _preview(tx.connection, context)
        address = ""
        for sample in shown["samples"]:
            address = await messages.send_test(tx, sample["subject"], sample["body"], sample["person"]["id"])
        if not address:
            subject, body = shown["draft"].texts[0].filled(placeholders.EXAMPLES)
            address = await messages.send_test(tx, subject, body, None)
        return Reply(200, address.encode(), "text/plain")

    try:
        reply = await ctx.write(work)
    except Invalid as error:
        return await _form(request, ctx, id_, sent, error)
    return with_message(await _form(request, ctx, id_, sent), f"The test to {reply.body.decode()} is in the queue.")


@router.post("/incidents/{incident}/outreach/messages")
async def start(request: Request, ctx: CurrentContext, incident: str) -> Response:
    """Start sending a message to the customers whom the incident affects.

    The form's ``number`` and ``previewed`` come from the preview. They prevent a second start, and the start of a text
    that the user has not read.
    """
    require_staff(ctx.actor)
    id_, sent = id_of(incident), await forms.fields(request)

    async def work(tx: Tx) -> Reply:
        context = await form_context(tx.connection, await opening.get(tx.connection, id_), sent)
        draft, wording = await _read(tx.connection, context)
        if sent.get("previewed") not in {None, outreach_forms.digest_of(wording)}:
            raise Invalid("the text or the scope has changed since the preview", hint="read this preview, then start")
        number = number_of(sent["number"]) if "number" in sent else context["number"]
        is_new = await messages.start(tx, id_, draft, wording.scope, number)
        return redirect_reply(
            f"/incidents/{id_}/outreach", f"Message {number} {'is' if is_new else 'was already'} started."
        )

    try:
        return to_response(await ctx.write(work))
    except Invalid as error:
        return await _form(request, ctx, id_, sent, error)


def number_of(text: str) -> int:
    """The number of a message or a wave; 0, which none has, for other text."""
    return int(text) if text.isascii() and text.isdigit() and len(text) < 9 else 0
