"""The rules that keep people's data whole and private, through the API and the pages of a running CRM."""

from __future__ import annotations

import asyncio
import csv
import html
import io
import re
from collections.abc import AsyncIterator
from typing import Any
from urllib.parse import urlencode
from uuid import uuid4

import pytest
import pytest_asyncio

from tests.support.crm.api_world import Api
from tests.support.crm.deployment import crm_deployment
from tests.support.crm.edge_client import Answer
from threefold.kernel.clock import SystemClock
from threefold_crm.edge import invitations
from threefold_crm.model import opt_outs
from threefold_crm.sql.crm_database import Database

Record = dict[str, Any]
pytestmark = pytest.mark.asyncio(loop_scope="module")


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def env() -> AsyncIterator[Api]:
    async with crm_deployment(deferring=False) as running:
        yield Api(running.two.primary, running.edges[0].port, people=running.people)


async def page(env: Api, by: str, path: str, **form: Any) -> Answer:
    client = env.people[by].twin()
    try:
        if not form:
            return await asyncio.to_thread(client.request, "GET", path)
        headers = {"Content-Type": "application/x-www-form-urlencoded"}
        return await asyncio.to_thread(client.request, "POST", path, urlencode(form).encode(), headers=headers)
    finally:
        client.close()


async def read(env: Api, kind: str, record: Record) -> Record:
    found: Record = (await env.ask("GET", f"/{kind}/{record['id']}")).json()
    return found


async def change(env: Api, kind: str, record: Record, by: str = "administrator", **values: Any) -> Answer:
    version = (await read(env, kind, record))["version"]
    return await env.ask("PATCH", f"/{kind}/{record['id']}", values, by=by, match=f'"{version}"')


async def contact(env: Api, name: str, **values: Any) -> Record:
    return await env.make("contacts", {"full_name": name, "email": f"{uuid4().hex}@example.com", **values})


async def issue(env: Api, by: str, body: str) -> Record:
    return await env.make("queries", {"subject": "Help", "body": body}, by=by)


async def messages_of(env: Api, by: str) -> str:
    return (await env.ask("GET", "/interactions", by=by)).body.decode()


async def test_a_customer_reads_no_note_and_nothing_that_is_logged_about_them(env: Api) -> None:
    own = {"contact_id": env.who("customer")["contact_id"]}
    case = await issue(env, "customer", "Text")
    for channel in ("note", "call"):
        await page(env, "employee", f"/records/contacts/{own['contact_id']}/answer", body="Private", channel=channel)
    note = await env.make("interactions", {**own, "query_id": case["id"], "channel": "note", "body": "Private"})
    assert note["internal"]
    await env.pg.sql("UPDATE crm.interactions SET internal = false")  # as earlier releases stored it
    await env.make("interactions", {**own, "query_id": case["id"], "channel": "call", "body": "Public"})

    assert (await messages_of(env, "employee")).count("Private") == 3
    portal = (await page(env, "customer", f"/cases/queries/{case['id']}")).body.decode()
    for shown in (await messages_of(env, "customer"), portal):
        assert ("Public" in shown, "Private" in shown) == (True, False)
    assert (await env.ask("GET", f"/interactions/{note['id']}", by="customer")).status == 404


async def test_a_merged_issue_leads_to_the_remaining_one_and_moves_with_it(env: Api) -> None:
    first, second = await issue(env, "customer", "First text"), await issue(env, "customer", "Second text")
    await env.ask("POST", f"/queries/{first['id']}/answers", {"body": "Our answer", "channel": "chat"})
    assert (await env.ask("POST", f"/queries/{first['id']}/merge", {"other": second["id"]})).status == 200
    await page(env, "customer", f"/cases/queries/{second['id']}/answer", body="Late reply")
    path = f"/cases/queries/{first['id']}"
    assert (await page(env, "customer", f"/cases/queries/{second['id']}")).headers["location"] == path
    whole = ("First text", "Second text", "Our answer", "Late reply")
    for by, where in (("customer", path), ("employee", f"/records/queries/{first['id']}")):
        shown = (await page(env, by, where)).body.decode()
        assert all(text in shown for text in whole)

    other = {"id": env.who("other")["contact_id"]}
    account = await env.make("accounts", {"name": "Dan's company"})
    await change(env, "contacts", other, account_id=account["id"])
    item = {"id": first["id"], "version": (await read(env, "queries", first))["version"]}
    batch = await env.ask(
        "POST", "/queries/batches", {"what": "set", "items": [item], "changes": {"contact_id": other["id"]}}
    )
    assert batch.status < 300, batch.body
    shown = (await page(env, "other", path)).body.decode()
    assert all(text in shown for text in whole)
    assert shown.count("Another person") == 2
    assert (await read(env, "queries", second))["account_id"] == account["id"]
    assert "Our answer" not in await messages_of(env, "customer")
    assert (await page(env, "customer", f"/cases/queries/{second['id']}")).status == 404

    await env.ask("POST", f"/batches/{batch.json()['id']}/undo")
    assert "Our answer" in await messages_of(env, "customer")
    assert "Our answer" not in await messages_of(env, "other")
    assert (await read(env, "queries", second))["account_id"] is None


async def test_a_login_follows_its_contact_and_stays_deactivated(env: Api) -> None:
    person = await contact(env, "Erik")
    invited = {"contact_id": person["id"]}
    user = env.people["employee"].post("/connect/invitations", invited).json()["user"]
    await change(env, "users", user, active=False)
    await change(env, "contacts", person, full_name="Erik Berg", email="berg@example.com")
    assert env.people["employee"].post("/connect/invitations", invited).status == 409
    assert (await change(env, "contacts", person, email="bob@example.org")).status == 200  # an employee's address
    logins = await env.pg.sql("SELECT full_name, email, active FROM crm.users WHERE contact_id = %s", [person["id"]])
    assert logins == [("Erik Berg", "berg@example.com", False)]


async def test_the_last_administrator_stays(env: Api) -> None:
    ada = env.who("administrator")
    for values in ({"role": "employee"}, {"active": False}):
        assert (await change(env, "users", ada, **values)).status == 409
    assert (await env.ask("DELETE", f"/users/{ada['id']}", by="administrator", match='"1"')).status == 409

    await env.pg.sql("UPDATE crm.users SET role = 'employee' WHERE role = 'administrator'")
    async with Database(env.pg.dsn(), SystemClock()) as database:
        await invitations.first_administrator(database, name="Ada", email=ada["email"], again=True)
    restored = {"field": "role", "source": 2, "version": 3}
    assert (await page(env, "administrator", f"/records/users/{ada['id']}/restore-value", **restored)).status == 409
    assert (await read(env, "users", ada))["role"] == "administrator"


@pytest.mark.parametrize("field", ["value_cents", "currency"])
async def test_an_amount_is_restored_with_its_currency(env: Api, field: str) -> None:
    account = await env.make("accounts", {"name": "Buyer"})
    deal = await env.make("deals", {"name": "Deal", "account_id": account["id"], "value_cents": 123_456})
    for code in ("123", "EUO"):
        assert (await change(env, "deals", deal, currency=code)).status == 422
    await change(env, "deals", deal, value_cents=200_000, currency="USD")
    await page(env, "employee", f"/records/deals/{deal['id']}/restore-value", field=field, source=1, version=2)
    deal = await read(env, "deals", deal)
    assert (deal["value_cents"], deal["currency"]) == (123_456, "EUR")


@pytest.mark.parametrize("opt_out", opt_outs.LABELS)
@pytest.mark.parametrize("columns", ["", "full_name,email"])
async def test_an_opt_out_survives_a_download_and_its_import(env: Api, opt_out: str, columns: str) -> None:
    person = await contact(env, "Nora Berg", **{opt_out: True})
    listed = await page(env, "employee", f"/records/contacts?{urlencode({'q': person['email'], 'columns': columns})}")
    link = re.findall(r'href="(/api/v1/exports/[^"]+)"', listed.body.decode())[0]
    file = (await page(env, "employee", html.unescape(link))).body
    assert len(list(csv.reader(io.StringIO(file.decode())))) == 2
    await env.ask("DELETE", f"/contacts/{person['id']}", match='"1"')

    imported = await env.ask("POST", "/imports/contacts", raw=file, headers={"Content-Type": "text/csv"})
    assert imported.status < 300, imported.body
    query = f"SELECT {', '.join(opt_outs.LABELS)} FROM crm.contacts WHERE email = %s AND deleted_at IS NULL"
    assert await env.pg.sql(query, [person["email"]]) == [tuple(name == opt_out for name in opt_outs.LABELS)]
