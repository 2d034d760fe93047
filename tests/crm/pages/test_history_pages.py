"""Restoring an earlier value and undoing a bulk change, with the buttons that the history pages offer."""

from __future__ import annotations

import html
import json
import re
from collections.abc import AsyncIterator
from dataclasses import dataclass
from typing import Any
from urllib.parse import quote, unquote, urlencode
from uuid import UUID

import pytest
import pytest_asyncio

from tests.support.crm.database import Crm, crm
from tests.support.crm.statements import Answer, World, world
from threefold.kernel.errors import NotFound
from threefold_crm.datalog import hash_chains
from threefold_crm.model.crm_errors import Conflict, Forbidden, Invalid, Stale
from threefold_crm.model.permissions import Actor, UserRole
from threefold_crm.request_context import Row

pytestmark = pytest.mark.asyncio(loop_scope="module")

EMMA = Actor(UserRole.EMPLOYEE, user=UUID(int=1), name="Emma")


@dataclass
class Office:
    crm: Crm
    pages: World

    async def text(self, target: str) -> str:
        return html.unescape((await self.pages.ask("GET", target)).body.decode())

    async def post(self, target: str, form: Any) -> Answer:
        headers = {"content-type": "application/x-www-form-urlencoded"}
        return await self.pages.ask("POST", target, urlencode(form, doseq=True).encode(), headers=headers)

    async def restore_buttons(self, target: str) -> list[dict[str, Any]]:
        return [json.loads(each) for each in re.findall(r"/restore-value\" hx-vals='([^']+)'", await self.text(target))]

    async def bulk(self, kind: str, rows: list[Row], **form: str) -> str:
        """Returns the path of the bulk change."""
        items = [f"{row['id']}:{(await self.crm.get(kind, row['id']))['version']}" for row in rows]
        answer = await self.post(f"/records/{kind}/bulk", {"item": items, **form})
        return answer.headers["threefold-undo"].removesuffix("/undo")


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def office() -> AsyncIterator[Office]:
    async with crm() as env, world(env.database, EMMA) as pages:
        await env.create("users", id=EMMA.user, full_name="Emma", email="emma@x.example", role="employee")
        yield Office(env, pages)
        async with env.database.read() as connection:
            assert (await hash_chains.verify(connection)).sound


async def test_values_of_every_type_are_restored_one_by_one_from_the_history(office: Office) -> None:
    account, contact = await office.crm.create("accounts", name="A"), await office.crm.contact()
    first = await office.crm.create(
        "deals", name="Old", account_id=account["id"], value_cents=1050, close_on="2026-02-03"
    )
    changes = {"name": "New", "value_cents": 7, "close_on": None, "stage": "won", "contact_id": contact["id"]}
    await office.crm.update("deals", first, **changes)
    path = f"/records/deals/{first['id']}"
    for left in range(len(changes), 0, -1):
        buttons = [each for each in await office.restore_buttons(path) if each["source"] == 1]
        assert len(buttons) == left
        answer = await office.post(f"{path}/restore-value", buttons[0])
        assert unquote(answer.headers["threefold-message"]).endswith(" restored.")
    now = await office.crm.get("deals", first["id"])
    assert {name: now[name] for name in changes} == {name: first[name] for name in changes}
    assert now["updated_by"] == EMMA.user
    assert (await office.text(path)).count("Restored an earlier value") == len(changes)


async def test_the_past_view_restores_one_value_and_keeps_the_others(office: Office) -> None:
    account, contact = await office.crm.create("accounts", name="A"), await office.crm.contact()
    about = {"record_kind": "accounts", "record_id": account["id"]}
    first = await office.crm.create("tasks", subject="Old", due_at="2026-02-03T10:00:00Z", **about)
    await office.crm.update("tasks", first, subject="New", due_at=None, record_kind="contacts", record_id=contact["id"])
    path = f"/records/tasks/{first['id']}"
    past = f"{path}?at={quote(first['created_at'].isoformat())}"
    for name in ("due_at", "record_id"):
        (button,) = [each for each in await office.restore_buttons(past) if each["field"] == name]
        assert (await office.post(f"{path}/restore-value", button)).headers["hx-redirect"] == past
    now = await office.crm.get("tasks", first["id"])
    assert (now["subject"], now["due_at"], now["record_kind"]) == ("New", first["due_at"], "accounts")


async def test_a_value_that_cannot_be_restored_says_why(office: Office) -> None:
    account = await office.crm.create("accounts", name="Gone")
    contact = await office.crm.update("contacts", await office.crm.contact(account_id=account["id"]), account_id=None)
    path = f"/records/contacts/{contact['id']}"
    (button,) = await office.restore_buttons(path)
    await office.crm.delete("accounts", account["id"])
    with pytest.raises(Invalid, match="Account was not restored, because the record that it refers to was deleted"):
        await office.post(f"{path}/restore-value", button)
    await office.crm.restore("accounts", account["id"])
    await office.crm.update("contacts", contact, role="Buyer")
    with pytest.raises(Stale, match="the contact has changed in the meantime"):
        await office.post(f"{path}/restore-value", button)
    await office.crm.delete("contacts", contact["id"])
    assert await office.restore_buttons(path) == []
    with pytest.raises(Conflict, match="in the recycle bin"):
        await office.post(f"{path}/restore-value", button)


async def test_restoring_follows_the_rules_of_a_normal_change(office: Office) -> None:
    case = await office.crm.create("queries", subject="S", contact_id=(await office.crm.contact())["id"])
    await office.crm.update("queries", case, status="closed")
    path = f"/records/queries/{case['id']}"
    assert await office.restore_buttons(path) == []  # neither for the clocks, nor for a status that cannot return
    button = {"field": "status", "source": 1, "version": 2}
    with pytest.raises(Conflict, match="the status cannot change from closed to new"):
        await office.post(f"{path}/restore-value", button)
    for wrong in ({"field": "resolved_at"}, {"field": "satisfaction"}, {"field": "x"}, {"source": 0}, {"source": 9}):
        with pytest.raises(Invalid, match="cannot be restored"):
            await office.post(f"{path}/restore-value", button | wrong)
    team = await office.crm.update("teams", await office.crm.create("teams", name="Old"), name="New")
    assert await office.restore_buttons(f"/records/teams/{team['id']}") == []
    with pytest.raises(Forbidden):
        await office.post(f"/records/teams/{team['id']}/restore-value", {"field": "name", "source": 1, "version": 2})


@pytest.mark.parametrize(
    ("form", "summary"),
    [
        ({"do": "set:do_not_contact", "set:do_not_contact": "true"}, "Set do not contact to “yes” for 2 contacts"),
        ({"do": "tag", "tag": "vip"}, "Added the tag “vip” to 2 contacts"),
        ({"do": "untag", "tag": "old"}, "Removed the tag “old” from 2 contacts"),
        ({"do": "delete"}, "Moved 2 contacts to the recycle bin"),
    ],
)
async def test_a_bulk_change_can_be_undone_from_the_list_and_from_each_history(
    office: Office, form: dict[str, str], summary: str
) -> None:
    contacts, other = [await office.crm.contact(), await office.crm.contact()], await office.crm.contact()
    await office.bulk("contacts", contacts, do="tag", tag="old")
    batch = await office.bulk("contacts", contacts, **form)
    button = f'data-undo="{batch}/undo"'
    places = ["/batches", batch, *(f"/records/contacts/{each['id']}" for each in contacts)]
    for place in places:
        page = await office.text(place)
        assert (summary in page, page.count(button)) == (True, 1), place
    assert (await office.text(batch)).count('href="/records/contacts/') == 2
    assert button not in await office.text(f"/records/contacts/{other['id']}")
    await office.post(f"{batch}/undo", {})
    for place in places:
        page = await office.text(place)
        assert (button in page, "Undone" in page) == (False, True), place


async def test_a_bulk_change_stays_on_its_page_of_a_long_history(office: Office) -> None:
    contact = await office.crm.contact()
    batch = await office.bulk("contacts", [contact], do="tag", tag="early")
    for number in range(20):
        contact = await office.crm.update("contacts", contact, role=str(number))
    path = f"/records/contacts/{contact['id']}"
    assert batch not in await office.text(path)
    assert batch in await office.text(f"{path}?before=7")


async def test_the_page_of_a_bulk_change_names_the_records_that_were_not_undone(office: Office) -> None:
    accounts = [await office.crm.create("accounts", name=name) for name in ("Kept", "Undone one")]
    batch = await office.bulk("accounts", accounts, **{"do": "set:owner_id", "set:owner_id": str(EMMA.user)})
    await office.crm.update("accounts", await office.crm.get("accounts", accounts[0]["id"]), city="Bath")
    await office.post(f"{batch}/undo", {})
    page = await office.text(batch)
    assert "Set owner to “Emma” for 2 accounts" in page
    assert re.search(r"Partly undone.*Kept.*has changed since.*Not undone.*Undone one", page, re.DOTALL)
    with pytest.raises(NotFound):
        await office.text(f"/batches/{UUID(int=5)}")
