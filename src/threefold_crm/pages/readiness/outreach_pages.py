"""The outreach tab of an incident: its scope, its messages with their progress, and the recipients of a message.

A new message to customers has a preview, a test to oneself, and its start.
"""

from __future__ import annotations

import hashlib
import re
from collections import Counter
from collections.abc import AsyncIterator, Mapping, Sequence
from typing import Any, Final
from uuid import UUID

from fastapi import APIRouter, Request, Response
from fastapi.responses import RedirectResponse, StreamingResponse
from starlette.datastructures import FormData

from threefold.kernel.errors import NotFound
from threefold_crm.crm_services import is_desk
from threefold_crm.exchange import exports
from threefold_crm.mail_out import account_limits, mail_queue, outreach_mail, queue_overview
from threefold_crm.mail_out.compose import OPT_OUT_FOOTER
from threefold_crm.model import permissions
from threefold_crm.model.crm_errors import Invalid, InvalidValue
from threefold_crm.model.customer_words import CustomerWords
from threefold_crm.model.written_numbers import read_whole
from threefold_crm.model.written_values import read_country, visible
from threefold_crm.pages import form_input
from threefold_crm.pages.query_parameters import id_or_none
from threefold_crm.pages.rendering import redirect_reply, render, to_response
from threefold_crm.pages.staff import error_alert, form_of, id_of, require_staff, text_fields, with_message
from threefold_crm.readiness.incidents import incident_rows, incidents
from threefold_crm.readiness.incidents.filed_timeline import add_entry
from threefold_crm.readiness.outreach import audience, outreach_messages, results, texts
from threefold_crm.readiness.outreach import audience as scopes
from threefold_crm.readiness.outreach.audience import Audience, IncidentScope
from threefold_crm.readiness.outreach.outreach_messages import OutreachDraft, Wording
from threefold_crm.readiness.outreach.texts import Text
from threefold_crm.readiness.plan import placeholders
from threefold_crm.readiness.plan.approved_scripts import approved_scripts
from threefold_crm.request_context import Connection, CurrentContext, Reply, RequestContext, Row, Tx

MAX_LISTED_PRODUCTS: Final = 100
_MAX_ITEMS: Final = 200
_MAX_ITEM_LENGTH: Final = 200
_HINT: Final = "correct the marked fields"

router = APIRouter(include_in_schema=False)

_ALL_CLEAR: Final = "all-clear"  # in place of the id of a script
_TEMPLATE: Final = "readiness/outreach_compose.html"
_OFTEN_EMPTY: Final = {"company": "an account", "product": "a product", "issue": "an open issue"}

_TAB: Final = "/incidents/{incident}/outreach"
_COLUMNS: Final = (
    *("contact_id", "name", "company", "email", "phone"),
    *("wave", "state", "reason", "sent_at", "answered_at", "case_id", "no_calls", "do_not_contact", "no_advertising"),
)
_DONE: Final = {
    "pause": "The message is paused.",
    "continue": "The message continues.",
    "release": "The next group is released.",
    "stop": "The message is stopped.",
    "extend": "The message goes to those not yet told.",
}


async def product_choices(connection: Connection, chosen: Sequence[UUID]) -> list[Row]:
    """The chosen products, and the first ones by name."""
    return await (await connection.execute(_PRODUCT_CHOICES, [list(chosen), MAX_LISTED_PRODUCTS])).fetchall()


def chosen_products(form: FormData) -> list[UUID]:
    return [found for each in form.getlist("product") if (found := id_or_none(str(each)))]


async def scope_from(connection: Connection, form: FormData) -> IncidentScope:
    """Read from the form whom an incident affects.

    Raises Invalid for a name that matches nothing, because a typing error would leave customers out.
    """
    wrong: dict[str, str] = {}
    read: dict[str, list[str]] = {}
    for name, reader in (("products", _products), ("countries", _countries), ("cities", _cities)):
        try:
            read[name] = sorted(set(await reader(connection, _items(str(form.get(name, ""))))))
        except InvalidValue as error:
            wrong[name] = str(error)
    if wrong:
        raise Invalid("the scope is not saved", wrong, hint=_HINT)
    products = tuple(sorted({*chosen_products(form), *map(UUID, read["products"])}))
    return IncidentScope(products, tuple(read["countries"]), tuple(read["cities"]), form.get("open_issues") == "true")


def _items(text: str) -> list[str]:
    items = [visible(each) for each in re.split(r"[,;\n]", text.replace("\0", "")) if visible(each)]
    if len(items) > _MAX_ITEMS or any(len(each) > _MAX_ITEM_LENGTH for each in items):
        raise InvalidValue(f"takes at most {_MAX_ITEMS} names of {_MAX_ITEM_LENGTH} characters, separated by commas")
    return items


async def _products(connection: Connection, names: list[str]) -> list[str]:
    rows = await (await connection.execute(_PRODUCTS, [names])).fetchall()
    if missing := [row["given"] for row in rows if row["id"] is None]:
        raise InvalidValue(f"no product has the name or SKU “{missing[0]}”")
    return [str(row["id"]) for row in rows]


async def _countries(_connection: Connection, names: list[str]) -> list[str]:
    codes = []
    for name in names:
        try:
            codes.append(read_country(name))
        except InvalidValue as error:
            raise InvalidValue(f"“{name}” {error}") from None
    return [code for code in codes if code]


async def _cities(connection: Connection, names: list[str]) -> list[str]:
    if names and (missing := await (await connection.execute(_UNKNOWN_CITIES, [names])).fetchone()):
        raise InvalidValue(f"no account is in “{missing['given']}”; use the spelling of the accounts")
    return names


def per_minute_from(sent: Mapping[str, str]) -> int | None:
    """Read the limit of e-mails per minute from the form. Returns None if the field is empty. Raises Invalid."""
    if not (text := sent.get("per_minute", "").strip()):
        return None
    try:
        if 1 <= (number := read_whole(text)) <= outreach_messages.MAX_PER_MINUTE:
            return number
    except InvalidValue:
        pass
    problem = f"must be a whole number from 1 to {outreach_messages.MAX_PER_MINUTE:,}"
    raise Invalid("invalid limit", {"per_minute": problem}, hint=f"the limit {problem}")


def translations(sent: Mapping[str, str], scripts: Sequence[Row], words: CustomerWords | None) -> dict[str, Row | None]:
    """Choose a script for each language that has scripts, apart from the language of the main script.

    None means that the customers with that language get the main text. A contact whose language is unknown has English,
    so a desk with another language suggests no English translation.
    """
    by_id = {str(each["id"]): each for each in scripts}
    if (main := by_id.get(sent.get("script", ""))) is None:
        return {}
    chosen: dict[str, Row | None] = {}
    for language, candidates in texts.by_language(scripts).items():
        if language != texts.language_of(main["language"]):
            may_be_unknown = language == "en" and _own_language(words) != "en"
            suggested = None if may_be_unknown else texts.translation(main, scripts, language)
            wanted = sent.get(f"{main['id']}-{language}", str(suggested["id"]) if suggested else "")
            chosen[language] = by_id.get(wanted) if by_id.get(wanted) in candidates else None
    return chosen


def _own_language(words: CustomerWords | None) -> str:
    return texts.language_of(words.text("language")) if words else "en"


def draft_from(sent: Mapping[str, str], scripts: Sequence[Row], words: CustomerWords | None) -> OutreachDraft:
    """Read a message from the form: a desk's all-clear, approved scripts, or a text of its own. Raises Invalid."""
    chosen: tuple[Text, ...]
    if words and sent.get("script") == _ALL_CLEAR:
        chosen = (texts.all_clear(words),)
    elif sent.get("script"):
        main = next((each for each in scripts if str(each["id"]) == sent["script"]), None)
        if main is None:
            raise Invalid("script not found", {"script": "is not an approved e-mail script of this scenario"})
        chosen = tuple(texts.of_script(each) for each in (main, *translations(sent, scripts, words).values()) if each)
    else:
        subject, body = sent.get("subject", "").strip(), sent.get("body", "").strip()
        if wrong := texts.problems(subject, body):
            raise Invalid("the message is not complete", wrong, hint=_HINT)
        chosen = (texts.Text("", subject, body),)
    return OutreachDraft(
        chosen, per_minute_from(sent) or outreach_messages.DEFAULT_PER_MINUTE, sent.get("waves") != "release"
    )


def digest_of(wording: Wording, public_text: str) -> str:
    """Identifies what a preview showed."""
    shown = (wording.texts, wording.shared["incident"], wording.scope, public_text)
    return hashlib.sha256(repr(shown).encode()).hexdigest()[:32]


def _public_text(context: Mapping[str, Any], wording: Wording) -> str:
    """Return what a desk's status page will show of a notice, or "" unless the employee has ticked that."""
    words = context["words"]
    if words is None or context["sent"].get("publish") not in {"true", "yes"}:
        return ""
    text = texts.for_language(wording.texts, words.text("language"))
    return texts.for_everybody(text, wording.shared, words)


_PRODUCT_CHOICES: Final = """
    SELECT id, name, sku FROM crm.products WHERE id = ANY(%s::uuid[])
    UNION (SELECT id, name, sku FROM crm.products WHERE deleted_at IS NULL ORDER BY name, id LIMIT %s) ORDER BY name, id
"""
_PRODUCTS: Final = """
    SELECT given, p.id FROM unnest(%s::text[]) given
    LEFT JOIN crm.products p ON lower(given) IN (lower(p.name), lower(p.sku)) AND p.deleted_at IS NULL
"""
_UNKNOWN_CITIES: Final = """
    SELECT given FROM unnest(%s::text[]) given
    WHERE NOT EXISTS (SELECT FROM crm.accounts WHERE crm.bare(city) = crm.bare(given) AND deleted_at IS NULL) LIMIT 1
"""


async def form_context(
    request: Request, connection: Connection, incident: Row, sent: Mapping[str, str]
) -> dict[str, Any]:
    """The context of the form without a preview. ``sent``: its fields. Only an emergency desk has ``words``."""
    earlier = await outreach_messages.of_incident(connection, incident["id"])
    scripts = await approved_scripts(connection, incident["scenario"], "mail")
    words = await mail_queue.customer_words(connection) if is_desk(request) else None
    scripts.sort(key=lambda each: texts.language_of(each["language"]) != _own_language(words))  # preselects the first
    return {
        "incident": incident,
        "sent": sent,
        "words": words,
        "number": len(earlier) + 1,
        "scripts": scripts,
        "scripts_by_language": texts.by_language(scripts),
        "translations": {
            each["id"]: translations({**sent, "script": str(each["id"])}, scripts, words) for each in scripts
        },
        "obstacle": await outreach_messages.obstacle(connection, incident, earlier[0] if earlier else None),
        "default_limit": earlier[0]["per_minute"] if earlier else outreach_messages.DEFAULT_PER_MINUTE,
        "placeholders": placeholders.PLACEHOLDERS,
        "waves": audience.WAVES,
        "errors": {},
        "alert": None,
        "preview": None,
    }


async def _read(connection: Connection, context: Mapping[str, Any]) -> tuple[OutreachDraft, Wording]:
    """Read the draft of a message from the sent form, and add the incident's values and scope.

    Raises Invalid if the draft is invalid, or uses a placeholder for which the incident has no suitable value.
    """
    incident_id = context["incident"]["id"]
    draft = draft_from(context["sent"], context["scripts"], context["words"])
    shared = await outreach_messages.shared_values(connection, incident_id)
    if draft.uses("next_update") and "next_update" not in shared:
        hint = "set “Next update to customers” on the Overview tab, or use a text without {next_update}"
        raise Invalid("the text names the next update, but the incident has no future time for it", hint=hint)
    if draft.uses("incident") and await outreach_messages.has_automatic_title(connection, incident_id):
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
        "over_limit": await account_limits.warning(connection, found.counts["will_be_told"], draft.per_minute),
        "often_empty": {name: what for name, what in _OFTEN_EMPTY.items() if draft.uses(name)},
        "footer": "".join(OPT_OUT_FOOTER),
        "public_text": _public_text(context, wording),
        "digest": digest_of(wording, _public_text(context, wording)),
    }


async def _form(
    request: Request, ctx: RequestContext, incident_id: UUID, sent: Mapping[str, str], error: Invalid | None = None
) -> Response:
    """The form with its preview, or with what is wrong."""
    async with ctx.read() as connection:
        context = await form_context(request, connection, await incidents.get(connection, incident_id), sent)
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
    return await _form(request, ctx, id_of(incident), await form_input.fields(request))


@router.post("/incidents/{incident}/outreach/test")
async def send_test(request: Request, ctx: CurrentContext, incident: str) -> Response:
    """Send each text of the preview to the employee."""
    require_staff(ctx.actor)
    id_, sent = id_of(incident), await form_input.fields(request)

    async def work(tx: Tx) -> Reply:
        context = await form_context(request, tx.connection, await incidents.get(tx.connection, id_), sent)
        shown = await _preview(tx.connection, context)
        address = ""
        for sample in shown["samples"]:
            address = await outreach_messages.send_test(tx, sample["subject"], sample["body"], sample["person"]["id"])
        if not address:
            subject, body = shown["draft"].texts[0].filled(placeholders.EXAMPLES)
            address = await outreach_messages.send_test(tx, subject, body, None)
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
    id_, sent = id_of(incident), await form_input.fields(request)

    async def work(tx: Tx) -> Reply:
        await incident_rows.lock(tx)  # before the incident's row, as in each change of an incident
        context = await form_context(request, tx.connection, await incidents.get(tx.connection, id_), sent)
        draft, wording = await _read(tx.connection, context)
        public_text = _public_text(context, wording)
        if sent.get("previewed") not in {None, digest_of(wording, public_text)}:
            raise Invalid("the text or the scope has changed since the preview", hint="read this preview, then start")
        number = number_of(sent["number"]) if "number" in sent else context["number"]
        is_new = await outreach_messages.start(tx, id_, draft, wording.scope, number, public_text)
        if is_new and sent.get("script") == _ALL_CLEAR:
            row = context["incident"]
            restored_at = row["restored_at"] or min(tx.now, row["resolved_at"] or tx.now)
            ended = {"restored_at": restored_at, "next_update_at": None, "public_text": public_text}
            await incidents.change(tx, id_, ended)  # an earlier public text is no longer true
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


@router.get(_TAB)
async def tab(request: Request, ctx: CurrentContext, incident: str) -> Response:
    require_staff(ctx.actor)
    async with ctx.read() as connection:
        row = await incidents.get(connection, id_of(incident))
        if row["duplicate_of"]:
            return RedirectResponse(_TAB.format(incident=row["duplicate_of"]), 303)
        context = await form_context(request, connection, row, {})
        context |= await _scope_context(connection, row) | await _progress_context(connection, row)
    return render(request, "readiness/outreach.html", context | {"tab": "outreach"})


@router.get(_TAB + "/progress")
async def progress(request: Request, ctx: CurrentContext, incident: str) -> Response:
    require_staff(ctx.actor)
    async with ctx.read() as connection:
        context = await _progress_context(connection, await incidents.get(connection, id_of(incident)))
    return render(request, "readiness/outreach_progress.html", context)


@router.get(_TAB + "/counts")
async def counts(request: Request, ctx: CurrentContext, incident: str) -> Response:
    """The numbers of the scope. They are loaded after the page, because they read all contacts."""
    require_staff(ctx.actor)
    async with ctx.read() as connection:
        row = await incidents.get(connection, id_of(incident))
        scope = await scopes.scope_of(connection, row["id"])
        newest = next(iter(await outreach_messages.of_incident(connection, row["id"])), None)
        is_extensible = newest is not None and (
            newest["state"] not in outreach_messages.UNFINISHED or newest["scope"] != scope.as_record()
        )
        number = newest["number"] if newest and is_extensible else 0
        found = await audience.preview(connection, Audience(scope, row["id"], number))
        over_limit = await account_limits.warning(connection, found.counts["will_be_told"]) if number else ""
    context = {"incident": row, "counts": found.counts, "extensible": number, "over_limit": over_limit}
    return render(request, "readiness/outreach_counts.html", context)


@router.post(_TAB + "/scope")
async def save_scope(request: Request, ctx: CurrentContext, incident: str) -> Response:
    require_staff(ctx.actor)
    id_, form = id_of(incident), await form_of(request)

    async def work(tx: Tx) -> Reply:
        await incidents.get(tx.connection, id_)
        scope = await scope_from(tx.connection, form)
        is_changed = scope != await scopes.scope_of(tx.connection, id_)
        await scopes.save_scope(tx, id_, scope)
        if is_changed:
            await add_entry(tx, id_, "changed", f"Affected: {await scopes.describe_scope(tx.connection, scope)}")
        return Reply(204)

    errors: dict[str, str] = {}
    try:
        await ctx.write(work)
    except Invalid as error:
        if not error.fields:
            raise
        errors = error.fields
    async with ctx.read() as connection:
        context = await _scope_context(connection, await incidents.get(connection, id_))
    if errors:
        context |= {"scope_errors": errors, "typed": text_fields(form), "chosen": chosen_products(form)}
        return render(request, "readiness/outreach_scope.html", context, status=422)
    return with_message(render(request, "readiness/outreach_scope.html", context), "The scope is saved.")


@router.post(_TAB + "/messages/{number}/{action}")
async def control(request: Request, ctx: CurrentContext, incident: str, number: str, action: str) -> Response:
    require_staff(ctx.actor)
    if action not in _DONE:
        raise NotFound("page not found", hint="open the incident's tab Notices")
    id_, sent = id_of(incident), await form_input.fields(request)

    async def work(tx: Tx) -> Reply:
        message = (tx, id_, number_of(number))
        if action == "continue":
            await outreach_messages.resume(*message, per_minute_from(sent))
        elif action == "release":
            await outreach_messages.release(*message, number_of(sent["wave"]) if "wave" in sent else None)
        else:
            await {
                "pause": outreach_messages.pause,
                "stop": outreach_messages.stop,
                "extend": outreach_messages.extend,
            }[action](*message)
        return Reply(204, headers={"HX-Trigger": "threefold:changed"})

    return with_message(to_response(await ctx.write(work)), _DONE[action])


@router.get(_TAB + "/messages/{number}")
async def recipients(request: Request, ctx: CurrentContext, incident: str, number: str, state: str = "") -> Response:
    require_staff(ctx.actor)
    state = state if state in results.STATES else ""
    after, before = request.query_params.get("after"), request.query_params.get("before")
    async with ctx.read() as connection:
        row = await incidents.get(connection, id_of(incident))
        message = await _shown(connection, await outreach_messages.get(connection, row["id"], number_of(number)))
        rows, preceding, following = await results.page(connection, message, state, after, before)
    context = {"incident": row, "tab": "outreach", "message": message, "state": state, "states": results.STATES}
    paged = {"rows": rows, "preceding": preceding, "following": following}
    return render(request, "readiness/outreach_recipients.html", {**context, **paged})


@router.get(_TAB + "/messages/{number}/recipients.csv")
async def export(ctx: CurrentContext, incident: str, number: str, state: str = "") -> Response:
    require_staff(ctx.actor)
    permissions.check(ctx.actor, permissions.Permission.EXPORT, "contacts")
    async with ctx.read() as connection:
        message = await outreach_messages.get(connection, id_of(incident), number_of(number))

    async def pieces() -> AsyncIterator[bytes]:
        yield exports.BOM + exports.header_of(_COLUMNS)
        async with ctx.read() as connection:
            async for rows in results.batches(connection, message, state if state in results.STATES else ""):
                yield exports.lines_of(rows, _COLUMNS)

    ctx.audit_action("exported", "contacts", outreach=str(message["id"]))
    disposition = f'attachment; filename="recipients-of-message-{message["number"]}.csv"'
    headers = {"Content-Disposition": disposition, "X-Content-Type-Options": "nosniff", "Cache-Control": "no-store"}
    return StreamingResponse(pieces(), headers=headers, media_type="text/csv; charset=utf-8")


async def _scope_context(connection: Connection, incident: Row) -> dict[str, Any]:
    scope = await scopes.scope_of(connection, incident["id"])
    products = await product_choices(connection, scope.products)
    typed = {"countries": ", ".join(scope.countries), "cities": ", ".join(scope.cities)}
    return {
        "incident": incident,
        "whom": await scopes.describe_scope(connection, scope),
        "products": products,
        "has_more_products": len(products) >= MAX_LISTED_PRODUCTS,
        "chosen": scope.products,
        "typed": typed | {"open_issues": "true" if scope.open_issues else ""},
        "scope_errors": {},
    }


async def _progress_context(connection: Connection, incident: Row) -> dict[str, Any]:
    shown = [await _shown(connection, each) for each in await outreach_messages.of_incident(connection, incident["id"])]
    server = await queue_overview.server_state(connection)
    return {"incident": incident, "messages": shown, "server": server, "waves": audience.WAVES}


async def _shown(connection: Connection, message: Row) -> Row:
    return message | {
        "subject": Text(**message["texts"][0]).filled(message["shared"])[0],
        "label": results.STATE_LABELS[message["state"]],
        "results": await results.of_message(connection, message),
        "next_wave": await outreach_messages.next_wave(connection, message["id"]),
    }
