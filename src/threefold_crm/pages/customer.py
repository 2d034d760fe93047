"""The customer's pages: their issues, the form that reports one, products, and the incidents announced to them.

A customer sees their own records and the products, which all customers may see. The id of another customer's record
gives 404. An employee who opens the start page is redirected to the employees' start page.

`next_step` gives the next step of a case as one sentence. It returns times as values, because the template shows them
in the reader's time zone.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from datetime import datetime
from typing import Any, Final
from uuid import UUID

from fastapi import APIRouter, Request, Response
from fastapi.responses import RedirectResponse

from threefold.kernel.errors import NotFound
from threefold_crm.cases import calls, cases, own_cases
from threefold_crm.clocks import case_states
from threefold_crm.crm_services import is_desk
from threefold_crm.model.crm_errors import Forbidden, Invalid
from threefold_crm.model.list_query import Filter, ListQuery
from threefold_crm.model.record_types import CASES, RECORD_TYPES, REQUEST_KINDS, RecordType
from threefold_crm.pages import downloads, form_input
from threefold_crm.pages.clocks import database_now
from threefold_crm.pages.rendering import page_reply, redirect_reply, render, to_response
from threefold_crm.readiness.outreach import portal
from threefold_crm.records import attachments, deleted_customers
from threefold_crm.records import service as records
from threefold_crm.request_context import Connection, CurrentContext, Reply, RequestContext, Row, Tx

_IN_PROGRESS: Final = ("new", "open", "assigned", "in progress")
ENDED: Final = ("answered", "closed", "done", "cancelled")

router = APIRouter()
router.include_router(downloads.router)

_PRODUCTS: Final = RECORD_TYPES["products"]
_MAX_PRODUCTS: Final = 1000  # in the form's list of choices
_STAFF_HOME: Final = "/queue"
_REQUEST_LABELS: Final = {
    "repair": "Something needs repair",
    "delivery": "About a delivery",
    "return": "Send something back",
    "change": "Change an order or a contract",
    "complaint": "A complaint",
}


@dataclass(frozen=True, slots=True)
class NextStep:
    """The sentence that tells a customer what happens next in a case.

    ``text`` is followed by the time ``at``, if there is one. ``yours`` says that the customer has to act.
    """

    text: str
    at: datetime | None = None
    yours: bool = False


def next_step(case: Mapping[str, Any], now: datetime) -> NextStep:
    """The next step. A deadline is named only while it is in the future."""
    status = case["status"]
    if status in _IN_PROGRESS:
        if case["first_responded_at"] is None:
            due = case["first_response_due_at"]
            if due is not None and due > now:
                return NextStep("We will reply by", due)
            return NextStep(
                "We have received it and will reply as soon as we can."
                if due is None
                else "Our reply is late. We are working on it."
            )
        due = case["resolution_due_at"]
        if due is not None and due > now:
            return NextStep("We are working on it and expect to finish by", due)
        return NextStep("We are working on it.")
    if status == "waiting":
        return NextStep("We are waiting for your reply.", yours=True)
    if status in ("answered", "done"):
        rated = case["satisfaction"] is not None
        return NextStep(
            "Solved. Reply if you still need help." if rated else "Did this help? Please rate it, or reply.",
            yours=not rated,
        )
    if status == "cancelled":
        return NextStep("Cancelled. Reply if you still need it.")
    return NextStep("Closed. Reply if the problem comes back.")


@router.get("/")
async def home(request: Request, ctx: CurrentContext, after: str | None = None, before: str | None = None) -> Response:
    if not ctx.actor.is_customer:
        return RedirectResponse("/desk" if is_desk(request) else _STAFF_HOME, 303)
    async with ctx.read() as connection:
        found = await own_cases.page(connection, ctx.actor, after=after, before=before)
        now = await database_now(connection)
        notices = await portal.notices(connection, ctx.actor.contact)
        is_closed = await deleted_customers.is_deleted(connection, ctx.actor)
    rows = [{**row, "step": next_step(row, now)} for row in found.rows]
    context = {
        "living": [row for row in rows if row["status"] not in ENDED],
        "ended": [row for row in rows if row["status"] in ENDED],
        "following": found.next,
        "preceding": found.prev,
        "notices": notices,
        "is_closed": is_closed,
    }
    return render(request, "customer/home.html", context)


@router.get("/report")
async def report_form(request: Request, ctx: CurrentContext, product: str = "") -> Response:
    async with ctx.read() as connection:
        products = await _product_choices(connection, ctx)
        notices = await portal.notices(connection, ctx.actor.contact)
        is_closed = await deleted_customers.is_deleted(connection, ctx.actor)
    context = {"products": products, "chosen": product, "notices": notices, "is_closed": is_closed}
    return render(request, "customer/report.html", context)


@router.post("/report")
async def report(request: Request, ctx: CurrentContext) -> Response:
    """Create a query for a question, and a request of the chosen kind for everything else.

    Employees can send this form too: a device that has cached an earlier offline page offers them no other.
    """
    sent, files = await form_input.fields_and_files(request)
    about = sent.get("about", "")
    if about not in ("question", *REQUEST_KINDS):
        raise Invalid("a field is missing", {"about": "please choose a type"}, hint="choose one of the types")
    description = {} if files else {"body": "please describe the issue"}
    form_input.required(sent, {"subject": "please enter a subject", **description})
    kind = RECORD_TYPES["queries" if about == "question" else "requests"]
    values = form_input.given(sent, "id", "subject", "body", "product_id")
    if kind.name == "requests":
        values["kind"] = about

    async def as_employee(tx: Tx) -> Reply:
        row = await calls.open_for_unknown_caller(tx, kind, values)
        await attachments.put_all(tx, kind, row["id"], files)
        return redirect_reply(f"/records/{kind.name}/{row['id']}", "Saved. Please enter who the customer is.")

    async def as_customer(tx: Tx) -> Reply:
        await _refuse_deleted_customer(tx)
        await attachments.check_quota(tx, files)
        row = await cases.open_case(tx, kind, values)
        await attachments.put_all(tx, kind, row["id"], files)
        return redirect_reply(f"/cases/{kind.name}/{row['id']}", "Sent. You can follow your issue here.")

    return to_response(await ctx.write(as_customer if ctx.actor.is_customer else as_employee))


@router.get("/cases/{kind_name}/{case_id}")
async def case(request: Request, kind_name: str, case_id: str, ctx: CurrentContext) -> Response:
    kind, id_ = _case_of(kind_name, case_id)
    _customers_only(ctx)
    async with ctx.read() as connection:
        context = await _case_context(connection, ctx, kind, id_)
    if remaining := context["case"]["merged_into_id"]:
        return RedirectResponse(f"/cases/{kind.name}/{remaining}", 303)
    ctx.audit_view(kind.name, id_)
    return render(request, "customer/case.html", context)


@router.post("/cases/{kind_name}/{case_id}/answer")
async def answer_case(request: Request, kind_name: str, case_id: str, ctx: CurrentContext) -> Response:
    kind, id_ = _case_of(kind_name, case_id)
    _customers_only(ctx)
    sent, files = await form_input.fields_and_files(request)
    body = form_input.message_text(sent, files).strip()

    async def work(tx: Tx) -> Reply:
        await _refuse_deleted_customer(tx)
        await attachments.check_quota(tx, files)
        message = await cases.answer(tx, kind, id_, body, channel="chat", internal=False)
        await attachments.put_all(tx, kind, id_, files, interaction=message["id"])
        return redirect_reply("", "Sent")

    return to_response(await ctx.write(work))


@router.post("/cases/{kind_name}/{case_id}/rate")
async def rate(request: Request, kind_name: str, case_id: str, ctx: CurrentContext) -> Response:
    kind, id_ = _case_of(kind_name, case_id)
    _customers_only(ctx)
    stars = (await form_input.fields(request)).get("satisfaction", "")
    if stars not in {"1", "2", "3", "4", "5"}:
        raise Invalid("invalid rating", {"satisfaction": "choose one to five stars"}, hint="choose one to five stars")

    async def work(tx: Tx) -> Reply:
        await cases.rate(tx, kind, id_, int(stars))
        context = await _case_context(tx.connection, ctx, kind, id_)
        return page_reply(request, "customer/case.html", context, block="rating")

    return to_response(await ctx.write(work))


@router.get("/products")
async def products(
    request: Request, ctx: CurrentContext, q: str = "", after: str | None = None, before: str | None = None
) -> Response:
    if not ctx.actor.is_customer:
        return RedirectResponse("/records/products", 303)
    words = q.strip()[:200]
    query = ListQuery(sort="name", after=after, before=before, limit=48, text=words)
    async with ctx.read() as connection:
        found = await records.page(connection, ctx.actor, _PRODUCTS, query)
    context = {"products": found.rows, "following": found.next, "preceding": found.prev, "words": words}
    return render(request, "customer/products.html", context)


@router.get("/products/{product_id}")
async def product(request: Request, product_id: str, ctx: CurrentContext) -> Response:
    id_ = form_input.id_in_path(product_id)
    if not ctx.actor.is_customer:
        return RedirectResponse(f"/records/products/{id_}", 303)
    async with ctx.read() as connection:
        row = await records.get(connection, ctx.actor, _PRODUCTS, id_)
        query = ListQuery((Filter("product_id", "eq", id_),), sort="-valid_from", limit=100)
        prices = await records.page(connection, ctx.actor, RECORD_TYPES["prices"], query)
        today = (await database_now(connection)).date()
    return render(request, "customer/product.html", {"product": row, "prices": _current(prices.rows, today)})


def _current(prices: list[Row], today: Any) -> list[Row]:
    """The current price in each currency, and future prices. ``prices``: newest first."""
    shown: list[Row] = []
    in_force: set[str] = set()
    for price in prices:
        if price["valid_from"] > today:
            shown.append({**price, "coming": True})
        elif price["currency"] not in in_force:
            in_force.add(price["currency"])
            shown.append({**price, "coming": False})
    return sorted(shown, key=lambda price: (price["currency"], price["valid_from"]))


async def _case_context(connection: Connection, ctx: RequestContext, kind: RecordType, id_: UUID) -> dict[str, Any]:
    row = await records.get(connection, ctx.actor, kind, id_)
    messages = await own_cases.conversation(connection, ctx.actor, kind, id_)
    files = await attachments.of_messages(connection, ctx.actor, [id_, *(each["id"] for each in messages)])
    at_messages = {file["id"] for some in files.values() for file in some}
    others = [file for file in await attachments.of(connection, ctx.actor, kind, id_) if file["id"] not in at_messages]
    named = None
    if row["product_id"] is not None:
        named = await records.get(connection, ctx.actor, _PRODUCTS, row["product_id"], deleted=True)
    return {
        "kind": kind,
        "case": row,
        "reporter": await own_cases.reporter(connection, row),
        "said": messages,
        "files": files,
        "other_files": others,
        "product": named,
        "about": _REQUEST_LABELS.get(row.get("kind", ""), "A question"),
        "step": next_step(row, await database_now(connection)),
        "may_rate": row["status"] in case_states.RESOLVED[kind.name],
        "ended": row["status"] in ENDED,
        "is_closed": await deleted_customers.is_deleted(connection, ctx.actor),
    }


async def _product_choices(connection: Connection, ctx: RequestContext) -> list[tuple[str, str]]:
    choices: list[tuple[str, str]] = []
    after: str | None = None
    while len(choices) < _MAX_PRODUCTS:
        found = await records.page(connection, ctx.actor, _PRODUCTS, ListQuery(sort="name", after=after, limit=200))
        choices += [(str(row["id"]), f"{row['name']} ({row['sku']})") for row in found.rows]
        after = found.next
        if after is None:
            break
    return choices


def _case_of(kind_name: str, case_id: str) -> tuple[RecordType, UUID]:
    if kind_name not in CASES:
        raise NotFound("page not found", hint="go to the start page")
    return RECORD_TYPES[kind_name], form_input.id_in_path(case_id)


async def _refuse_deleted_customer(tx: Tx) -> None:
    if await deleted_customers.is_deleted(tx.connection, tx.actor):
        raise Forbidden(
            "we cannot accept this, because your customer account is closed",
            hint="please call us or send us an e-mail, so that we can open it again",
        )


def _customers_only(ctx: RequestContext) -> None:
    if not ctx.actor.is_customer:
        raise NotFound("this page is for customers", hint="open it under Issues")
