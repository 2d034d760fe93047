"""Telephone calls, the search for callers, contacts without an email address, notes, and typed values in forms."""

from __future__ import annotations

import html
import json
from collections.abc import AsyncIterator
from dataclasses import dataclass
from datetime import UTC, datetime
from typing import Any
from urllib.parse import urlencode
from uuid import UUID

import psycopg
import pytest
import pytest_asyncio

from tests.support.crm.database import EMPLOYEE, Crm, crm, customer
from tests.support.crm.statements import World, recorded, world
from threefold_crm.edge.crm_app import edge_migrations
from threefold_crm.model import phone_numbers
from threefold_crm.model.crm_errors import Conflict, Invalid
from threefold_crm.model.list_query import ListQuery
from threefold_crm.model.permissions import SYSTEM
from threefold_crm.model.record_types import RECORD_TYPES
from threefold_crm.records import callers, merging
from threefold_crm.records import service as records
from threefold_crm.sql.migrate import crm_set, migrate

pytestmark = pytest.mark.asyncio(loop_scope="module")

FORM = {"content-type": "application/x-www-form-urlencoded"}
# Half past midnight on 19 December in Berlin.
TYPED = {"typed_zone": "Europe/Berlin", "typed_at": "2025-12-18T23:30:00.000Z"}
CONTACTS = RECORD_TYPES["contacts"]
MANY = 12_000


@dataclass
class Desk:
    crm: Crm
    pages: World

    async def post(self, path: str, **fields: Any) -> Any:
        return await self.pages.ask("POST", path, urlencode(TYPED | fields).encode(), headers=FORM)

    async def call(self, **fields: Any) -> dict[str, Any]:
        """Save a call and return its issue."""
        _, _, kind, id_ = json.loads((await self.post("/call", **fields)).body)["goto"].split("/")
        return await self.crm.get(kind, UUID(id_))

    async def text(self, path: str) -> str:
        return html.unescape((await self.pages.ask("GET", path)).body.decode())

    async def callers(self, text: str) -> list[str]:
        async with self.crm.database.read() as connection:
            return [row["full_name"] for row in await callers.find(connection, text, 7)]


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def desk() -> AsyncIterator[Desk]:
    async with crm() as env:
        with psycopg.connect(env.pg.dsn()) as connection:
            migrate(connection, crm_set(), edge_migrations())
        await env.create("users", id=EMPLOYEE.user, full_name="Emma", email="emma@example.com", role="employee")
        await env.pg.sql(
            "INSERT INTO crm.contacts (id, full_name, email, other_phones, phone, updated_at) SELECT gen_random_uuid(),"
            " 'Filler ' || CASE WHEN n > 11880 THEN 'Oldest' ELSE 'Plain' END, 'f' || n || '@filler.example',"
            " CASE WHEN n % 3 = 0 THEN ARRAY['+92 21 8' || lpad(n::text, 6, '0')] ELSE '{}' END,"
            f" '+92 300 9' || lpad(n::text, 6, '0'), now() - n * interval '1 min' FROM generate_series(1, {MANY}) n"
        )
        await env.pg.sql("VACUUM ANALYZE crm.contacts")
        async with world(env.database, EMPLOYEE) as pages:
            yield Desk(env, pages)


async def test_a_number_is_found_in_any_spelling(desk: Desk) -> None:
    stored = ("+49 30 5551234", "030/555 12 34", "0049 (0)30 555-1234", "49305551234", "555 1234")
    for number, phone in enumerate(stored):
        await desk.crm.create("contacts", full_name=f"Spelling {number}", phone=phone)
    everyone = {f"Spelling {number}" for number in range(len(stored))}
    for typed in ("+49 30 5551234", "030/5551234", "(030) 555-12-34", "49305551234", "5551234", "\u202a51234\u202c"):
        assert set(await desk.callers(typed)) == everyone, typed
        for path in ("/search", "/api/v1/search", "/records/contacts", "/api/v1/contacts", "/pick/contacts"):
            page = await desk.text(f"{path}?{urlencode({'q': typed})}")
            assert all(name in page for name in everyone), (path, typed)
    assert set(await desk.callers("030 555")) == {"Spelling 0", "Spelling 1", "Spelling 2"}
    assert await desk.callers("040 7771234") == []


async def test_each_number_of_a_contact_finds_the_caller(desk: Desk) -> None:
    others = ["+49 171 3920012", "089/77 66 554", "0041 44 6681800"]
    typed = f"{others[0]}\r\n{others[1]}, {others[2]};"
    saved = await desk.post("/records/contacts", full_name="Mona Mobil", phone="040 3131313", other_phones=typed)
    id_ = UUID(json.loads(saved.body)["goto"].rpartition("/")[2])
    changed = await desk.pages.ask("PATCH", f"/api/v1/contacts/{id_}", {"phone": "040 31"}, headers={"if-match": '"1"'})
    assert json.loads(changed.body)["other_phones"] == others
    for typed in ("3920012", "0171/392 00 12", "491713920012", "0171 39", "+49 (0)89 7766554", "044 668 18 00"):
        for path in ("/call/callers", "/search", "/records/contacts", "/api/v1/contacts", "/pick/contacts"):
            assert "Mona Mobil" in await desk.text(f"{path}?{urlencode({'q': typed})}"), (path, typed)
    assert "data-same" in await desk.text("/call/callers?q=01713920012")
    assert (await desk.call(contact_id="unsearched", phone="01713920012", subject="Late"))["contact_id"] == id_
    assert f"Z,'{'; '.join(others)},false," in await desk.text("/api/v1/exports/contacts.csv?q=3920012")
    await desk.crm.update("contacts", await desk.crm.get("contacts", id_), other_phones=[])
    assert await desk.callers("3920012") == []
    for wrong in (["1" * 41], [str(each) for each in range(21)], [None], "123", None):
        with pytest.raises(Invalid):
            await desk.crm.create("contacts", full_name="Wrong", other_phones=wrong)


async def test_duplicates_share_any_number_and_a_merge_keeps_all(desk: Desk) -> None:
    async def create(name: str, *phones: str) -> UUID:
        id_: UUID = (await desk.crm.create("contacts", full_name=name, other_phones=phones))["id"]
        return id_

    async def numbers(id_: UUID) -> list[str]:
        return phone_numbers.of_contact(await desk.crm.get("contacts", id_))

    pairs = [
        {await create("Twin A", "+49 69 4040401"), await create("Twin A", "069/4040401")},
        {await create("Twin B", "111", "+49 69 4040402"), await create("Twin B", "069/4040402")},
        {keep := await create("Twin C", "222", "+49 69 4040403"), drop := await create("Twin C", "333", "069 4040403")},
    ]
    await create("Twin A", "0221 4040401")
    full = await create("Full", *map(str, range(20)))
    async with desk.crm.database.write(SYSTEM) as tx:
        groups = [each.rows for each in await merging.duplicates(tx.connection, CONTACTS)]
        assert all(pair in [{row["id"] for row in rows} for rows in groups] for pair in pairs)
        merged = await merging.merge(tx, CONTACTS, keep, drop, {"phone": "drop"})
    assert await numbers(keep) == ["333", "222", "+49 69 4040403"]
    async with desk.crm.database.write(SYSTEM) as tx:
        await merging.undo(tx, merged)
    assert await numbers(keep) == ["222", "+49 69 4040403"]
    with pytest.raises(Conflict, match="more than 21"):
        async with desk.crm.database.write(SYSTEM) as tx:
            await merging.merge(tx, CONTACTS, keep, full)


async def test_every_search_finds_an_issue_by_its_number(desk: Desk) -> None:
    await desk.crm.pg.sql("SELECT setval('crm.issue_numbers', 3008)")  # every filler's telephone begins with 3009
    issue = await desk.call(contact_id="new", full_name="Nora", subject="Toner", about="repair")
    pages = ("/search", "/call/callers", "/records/requests", "/records/queries", "/pick/requests")
    for typed in ("#3009", "3009", "Issue 3009", "Re: Hello (issue #3009)"):
        for path in (*pages, "/api/v1/search", "/api/v1/requests", "/api/v1/exports/requests.csv"):
            assert "Toner" in await desk.text(f"{path}?{urlencode({'q': typed})}"), (path, typed)
    assert "Toner" not in await desk.text("/search?q=%23" + "3009" * 9)
    async with desk.crm.database.read() as connection:
        assert (await records.search(connection, customer(issue["contact_id"]), "#3009"))[0].number == 3009
        assert await records.search(connection, customer(UUID(int=9)), "#3009") == []
    await desk.crm.pg.sql("SELECT setval('crm.issue_numbers', 3008)")
    assert (await desk.call(contact_id=issue["contact_id"], subject="Paper"))["number"] == 3010
    assert await desk.crm.pg.sql("UPDATE crm.requests SET number = 1 WHERE number = 3009 RETURNING number") == [(3009,)]


async def test_the_database_and_the_search_agree_on_every_country_code(desk: Desk) -> None:
    phones = [f"{plus}{code} (0)71-2" for plus in ("+", "00", "Tel. +", "0") for code in range(1, 1000)]
    rows = await desk.crm.pg.sql("SELECT crm.national_number(p) FROM unnest(%s::text[]) p", [phones])
    assert [row[0] for row in rows] == [phone_numbers.national(phone) for phone in phones]


async def test_a_caller_is_found_by_name_and_company(desk: Desk) -> None:
    account = await desk.crm.create("accounts", name="Nordwind Logistik")
    for name in ("Jörg Möller", "Petra Sand"):
        await desk.crm.create("contacts", full_name=name, account_id=account["id"])
    assert await desk.callers("jorg mo") == ["Jörg Möller"]
    assert set(await desk.callers("nordw")) == {"Jörg Möller", "Petra Sand"}
    assert await desk.callers("petra nordwind") == await desk.callers("nordwind logistik sand") == ["Petra Sand"]


async def test_a_searched_list_has_every_match_once_and_in_order(desk: Desk) -> None:
    for text, sort in (("oldest", "-updated_at"), ("oldest", "updated_at"), ("oldest", "email"), ("0300 90119", "id")):
        found: list[UUID] = []
        query = ListQuery(sort=sort, text=text)
        async with desk.crm.database.read() as connection:
            while True:
                page = await records.page(connection, SYSTEM, CONTACTS, query)
                found += [row["id"] for row in page.rows]
                if page.next is None:
                    break
                query = ListQuery(sort=sort, text=text, after=page.next)
        which = "full_name = 'Filler Oldest'" if text == "oldest" else "starts_with(phone, '+92 300 90119')"
        order = "updated_at DESC" if sort.startswith("-") else sort
        assert found == [
            row[0] for row in await desk.crm.pg.sql(f"SELECT id FROM crm.contacts WHERE {which} ORDER BY {order}")
        ]


def _most_rows(plan: dict[str, Any]) -> float:
    own = (plan["Actual Rows"] + plan.get("Rows Removed by Filter", 0)) * plan["Actual Loops"]
    return float(max([own, *map(_most_rows, plan.get("Plans", ()))]))


@pytest.mark.parametrize("text", ["zzq", "oldest", "filler", "fi", "+92 300 9011999", "1999", "0300", "8011997", "021"])
async def test_no_search_reads_all_contacts(desk: Desk, text: str) -> None:
    with recorded() as sent:
        for path in ("/call/callers", "/search", "/records/contacts"):
            await desk.text(f"{path}?{urlencode({'q': text})}")
    searches = [each for each in sent if "contacts" in each.text]
    assert len(searches) >= 3
    for each in searches:
        explained = await desk.crm.pg.sql(f"EXPLAIN (ANALYZE, FORMAT JSON) {each.text}", each.params)
        assert _most_rows(explained[0][0][0]["Plan"]) < MANY / 3, each.text


async def test_a_call_of_an_unknown_caller_needs_only_a_number(desk: Desk) -> None:
    case = await desk.call(
        contact_id="new",
        caller="0171 222333",
        subject="Parcel",
        body="It is late.",
        priority=2,
        follow_up="tomorrow 9:00",
    )
    contact = await desk.crm.get("contacts", case["contact_id"])
    assert (contact["full_name"], contact["phone"], contact["email"]) == ("0171 222333", "0171 222333", "")
    assert (case["body"], case["priority"], case["assignee_id"]) == ("It is late.", 2, EMPLOYEE.user)
    tasks = await desk.crm.pg.sql("SELECT subject, due_at FROM crm.tasks WHERE record_id = %s", [case["id"]])
    assert tasks == [("Follow up: Parcel", datetime(2025, 12, 20, 8, tzinfo=UTC))], "it counts from when it was typed"
    assert "Parcel" in await desk.text(f"/call/callers/{contact['id']}/issues")

    same = await desk.call(
        contact_id="unsearched", phone="+49 171 222333", subject="Again", about="repair", solved="true"
    )
    assert (same["contact_id"], same["kind"], same["status"]) == (contact["id"], "repair", "done")
    other = await desk.call(contact_id="new", phone="0171 222333", company="Südwind AG", subject="A colleague")
    assert other["contact_id"] != contact["id"]
    assert (await desk.crm.get("accounts", other["account_id"]))["name"] == "Südwind AG"


async def test_a_call_continues_an_open_issue_also_after_a_merge(desk: Desk) -> None:
    kept, dropped = [await desk.crm.create("contacts", full_name=name) for name in ("Kept", "Dropped")]
    case = await desk.crm.create("queries", contact_id=dropped["id"], subject="Open", priority=1, status="waiting")
    async with desk.crm.database.write(SYSTEM) as tx:
        await merging.merge(tx, CONTACTS, kept["id"], dropped["id"])
    after = await desk.call(contact_id=dropped["id"], case=f"queries:{case['id']}:3", priority=3, body="It is fixed.")
    assert (after["id"], after["priority"], after["status"]) == (case["id"], 1, "open")
    said = await desk.crm.pg.sql("SELECT channel, body FROM crm.interactions WHERE query_id = %s", [case["id"]])
    assert said == [("call", "It is fixed.")]


async def test_a_refused_call_names_its_fields_and_saves_nothing(desk: Desk) -> None:
    foreign = await desk.call(contact_id="new", full_name="Somebody", subject="Theirs")
    before = await desk.crm.pg.sql("SELECT count(*) FROM crm.log")
    with pytest.raises(Invalid) as refused:
        await desk.call(caller="Anna", follow_up="03/04")
    assert refused.value.fields.keys() == {"contact_id", "subject", "follow_up"}
    assert "3 April or 4 March" in refused.value.fields["follow_up"]
    with pytest.raises(Invalid, match="not the caller's"):  # after the contact was inserted
        await desk.call(contact_id="new", phone="0999 1", subject="Mine", case=f"queries:{foreign['id']}:3")
    assert await desk.crm.pg.sql("SELECT count(*) FROM crm.log") == before


async def test_contacts_without_an_address_are_not_duplicates(desk: Desk) -> None:
    ids = []
    for body in ({"full_name": "One"}, {"full_name": "Two", "email": ""}):
        made = json.loads((await desk.pages.ask("POST", "/api/v1/contacts", body)).body)
        assert made["email"] == ""
        ids.append(made["id"])
    async with desk.crm.database.read() as connection:
        groups = await merging.duplicates(connection, CONTACTS)
    assert not [row for group in groups for row in group.rows if str(row["id"]) in ids]
    assert "has no email address" in await desk.text(f"/records/contacts/{ids[0]}")


async def test_notes_follow_their_account(desk: Desk) -> None:
    kept, dropped = [(await desk.crm.create("accounts", name=name))["id"] for name in ("Ost", "Ost GmbH")]
    await desk.post(f"/records/accounts/{dropped}/notes", body="Pays <b>late</b>")
    async with desk.crm.database.write(SYSTEM) as tx:
        merge_id = await merging.merge(tx, RECORD_TYPES["accounts"], kept, dropped)
    await desk.post(f"/records/accounts/{dropped}/notes", body="Typed before the merge")
    page = (await desk.pages.ask("GET", f"/records/accounts/{kept}/notes")).body.decode()
    assert "Pays &lt;b&gt;late" in page
    assert "Typed before the merge" in page
    async with desk.crm.database.write(SYSTEM) as tx:
        await merging.undo(tx, merge_id)
    await desk.crm.delete("accounts", dropped)
    assert "Pays" not in await desk.text("/api/v1/notes")
    await desk.crm.restore("accounts", dropped)
    assert "Pays" in await desk.text(f"/api/v1/notes?account_id={dropped}")


@pytest.mark.parametrize(("price", "cause"), [("0.125", "two decimals"), ("1,234", "can mean"), ("£5", "is in GBP")])
async def test_an_unclear_price_is_refused(desk: Desk, price: str, cause: str) -> None:
    with pytest.raises(Invalid) as refused:
        await desk.post("/records/products", sku="P", name="Hammer", price_cents=price, currency="EUR")
    assert cause in refused.value.fields["price_cents"]


async def test_a_refused_edit_keeps_a_name_that_was_not_chosen(desk: Desk) -> None:
    contact = await desk.crm.create("contacts", full_name="Edith")
    typed = {"full_name": "Edith New", "account_id": "", "account_id.typed": "Westwind", "was": "{}", "version": 1}
    answer = await desk.post(f"/records/contacts/{contact['id']}", **typed)
    assert answer.status == 422
    for text in ("Please choose an account from the list.", 'value="Westwind"', 'value="Edith New"'):
        assert text in answer.body.decode()


async def test_a_price_in_a_filter_is_not_taken_for_cents(desk: Desk) -> None:
    for name, cents in (("Cheap thing", 500), ("Dear thing", 150_000)):
        await desk.crm.create("products", sku=name, name=name, price_cents=cents)
    for typed in ("12", "1.200,50"):
        page = await desk.text(f"/records/products?ff=price_cents&fo=ge&fv={typed}")
        assert ("Cheap thing" in page, "Dear thing" in page) == (False, True)
    assert "can mean 1200" in await desk.text("/records/products?ff=price_cents&fo=ge&fv=1,200")
