"""The recycle bin, search, filters, and change notifications of open pages, on a real PostgreSQL."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator

import pytest
import pytest_asyncio

from tests.support.crm.database import Crm, crm, customer
from tests.support.waiting import HANG_S, until
from threefold.kernel.clock import SystemClock
from threefold.kernel.errors import NotFound
from threefold_crm.datalog.change_hub import EVERYTHING, ChangeHub
from threefold_crm.model.crm_errors import Conflict, Stale
from threefold_crm.model.list_query import Filter, ListQuery
from threefold_crm.model.permissions import SYSTEM
from threefold_crm.model.record_types import RECORD_TYPES
from threefold_crm.records import service as records
from threefold_crm.sql.crm_database import Database

pytestmark = pytest.mark.asyncio(loop_scope="module")


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def env() -> AsyncIterator[Crm]:
    async with crm() as made:
        yield made


async def ids(env: Crm, kind: str, *, deleted: bool = False) -> set[object]:
    async with env.database.read() as connection:
        found = await records.page(connection, SYSTEM, RECORD_TYPES[kind], ListQuery(deleted=deleted, limit=200))
    return {row["id"] for row in found.rows}


async def test_delete_and_restore_include_dependent_records(env: Crm) -> None:
    account = await env.create("accounts", name="Gone")
    contact = await env.contact(account_id=account["id"])
    link = await env.create("affiliations", contact_id=contact["id"], account_id=account["id"])
    deals = [await env.create("deals", name=f"d{n}", account_id=account["id"]) for n in range(3)]
    tag = await env.create("tags", name="hot")
    tagging = await env.create("taggings", tag_id=tag["id"], record_kind="deals", record_id=deals[0]["id"])
    task = await env.create("tasks", subject="t", record_kind="accounts", record_id=account["id"])
    await env.delete("deals", deals[2]["id"], 1)  # deleted separately before the account
    with pytest.raises(Stale):
        await env.delete("accounts", account["id"], 7)
    await env.delete("accounts", account["id"], 1)
    with pytest.raises(NotFound):
        await env.delete("accounts", account["id"], None)
    assert not {deals[0]["id"], deals[1]["id"]} & await ids(env, "deals")
    assert {deal["id"] for deal in deals} <= await ids(env, "deals", deleted=True)
    for kind, row in (("affiliations", link), ("taggings", tagging), ("tasks", task)):
        with pytest.raises(NotFound):
            await env.get(kind, row["id"])
    assert (await env.get("contacts", contact["id"]))["version"] == 1  # contacts are not deleted with their account
    with pytest.raises(Conflict, match="its account is in the recycle bin"):
        await env.restore("deals", deals[0]["id"])
    restored = await env.restore("accounts", account["id"])
    assert (restored["version"], restored["deleted_at"]) == (3, None)
    for kind, row in (("affiliations", link), ("taggings", tagging), ("tasks", task), ("deals", deals[1])):
        assert (await env.get(kind, row["id"]))["version"] == 3
    with pytest.raises(NotFound):
        await env.get("deals", deals[2]["id"])  # it was deleted separately
    await env.restore("deals", deals[2]["id"])
    with pytest.raises(NotFound):
        await env.restore("deals", deals[2]["id"])
    assert await env.pg.sql("SELECT count(*) FROM crm.deletions WHERE kind <> 'tags'") == [(0,)]


async def test_separately_deleted_records_are_not_restored_with_their_parent(env: Crm) -> None:
    product = await env.create("products", sku="S-1", name="Router", price_cents=5)
    price = await env.create("prices", product_id=product["id"], currency="usd", price_cents=6, valid_from="2026-01-01")
    await env.delete("products", product["id"])
    duplicate = await env.create("products", sku="S-1", name="Another", price_cents=5)
    with pytest.raises(Conflict, match="SKU"):
        await env.restore("products", product["id"])
    await env.delete("products", duplicate["id"])
    await env.restore("products", product["id"])
    await env.delete("prices", price["id"])
    await env.delete("products", product["id"])
    await env.restore("products", product["id"])
    with pytest.raises(NotFound):
        await env.get("prices", price["id"])


async def test_search_ignores_accents_case_and_word_order(env: Crm) -> None:
    contact = await env.create("contacts", full_name="Zoë Łukasiewicz-Straße", email="zoe.l@münchen-bau.example.com")
    phone = await env.create("contacts", full_name="Phone Person", email="p@example.com", phone="+49 (30) 901820")
    case = await env.create("queries", contact_id=contact["id"], subject="The router shows a red light")

    async def found(text: str) -> set[object]:
        async with env.database.read() as connection:
            return {hit.id for hit in await records.search(connection, SYSTEM, text, 50)}

    for text in ("zoe", "ZOË", "lukas zo", "łukasiewicz", "strasse", "straße zoe", "munchen", "zoe.l@münchen"):
        assert await found(text) == {contact["id"]}, text
    for text in ("901820", "+49 (30) 901820", "30 9018"):
        assert await found(text) == {phone["id"]}, text
    assert await found("light rout") == {case["id"]}
    assert await found("r") == set()  # a single letter matches only as a whole word
    for text in ("", " ", "'", "\\", "!&|():*", "%", "light nothing", "\t", "a" * 500):
        assert await found(text) == set(), text
    async with env.database.read() as connection:
        query = ListQuery(text="zo")
        rows = (await records.page(connection, SYSTEM, RECORD_TYPES["contacts"], query)).rows
        assert [row["id"] for row in rows] == [contact["id"]]
        best = await records.search(connection, SYSTEM, "red router", 1)
        assert (best[0].kind, best[0].title, best[0].detail) == ("queries", "The router shows a red light", "new")
    await env.delete("queries", case["id"])
    assert await found("light rout") == set()


async def test_filters_return_the_matching_records(env: Crm) -> None:
    account = await env.create("accounts", name="Filter 100%_x", employees=5, industry="Food")
    other = await env.create("accounts", name="Filter 1000x")
    async with env.database.read() as connection:
        for filter_, expected in (
            (Filter("name", "contains", "100%_"), {account["id"]}),
            (Filter("name", "starts", "filter"), {account["id"], other["id"]}),
            (Filter("employees", "ge", 5), {account["id"]}),
            (Filter("industry", "empty", False), {account["id"]}),
            (Filter("employees", "empty", True), {other["id"]}),
            (Filter("employees", "ne", 5), {other["id"]}),
            (Filter("industry", "in", ("Food", "x")), {account["id"]}),
        ):
            query = ListQuery((filter_, Filter("name", "starts", "Filter")))
            rows = (await records.page(connection, SYSTEM, RECORD_TYPES["accounts"], query)).rows
            assert {row["id"] for row in rows} == expected, filter_


async def test_open_pages_are_notified_of_changes_that_their_user_may_see(env: Crm) -> None:
    contact, other = await env.contact(), await env.contact()
    same_server, other_server = (
        ChangeHub(env.database, SystemClock()),
        ChangeHub(Database(env.pg.dsn(), SystemClock()), SystemClock()),
    )
    for hub in (same_server, other_server):
        await hub.open()
    try:
        await _until_listening(env, 2)
        pages = [
            hub.subscribe(actor) for hub in (same_server, other_server) for actor in (SYSTEM, customer(contact["id"]))
        ]
        other_case = await env.create("queries", contact_id=other["id"], subject="x")
        hidden = await env.create("interactions", contact_id=contact["id"], body="psst", internal=True)
        own_case = await env.create("queries", contact_id=contact["id"], subject="x")
        for page in (pages[0], pages[2]):
            events = {await asyncio.wait_for(anext(page), HANG_S) for _ in range(3)}
            assert events == {
                ("queries", other_case["id"]),
                ("interactions", hidden["id"]),
                ("queries", own_case["id"]),
            }
        for page in (pages[1], pages[3]):
            assert await asyncio.wait_for(anext(page), HANG_S) == ("queries", own_case["id"])
        # After a lost connection, pages get an event to reload everything, and receive changes again.
        await env.pg.sql(
            "SELECT pg_terminate_backend(pid, 5000) FROM pg_stat_activity WHERE application_name = 'threefold live'"
        )
        assert await asyncio.wait_for(anext(pages[3]), HANG_S) == EVERYTHING
        await pages[2].aclose()
        assert [event async for event in pages[2]] in ([], [EVERYTHING])
    finally:
        for hub in (same_server, other_server):
            await hub.close()


async def _until_listening(env: Crm, count: int) -> None:
    has_run_listen = "state = 'idle' AND query <> ''"
    listening = f"SELECT FROM pg_stat_activity WHERE application_name = 'threefold live' AND {has_run_listen} OFFSET %s"
    await until(lambda: env.pg.sql(listening, (count - 1,)), "process that listens for changes")


async def test_rolled_back_change_is_not_announced(env: Crm) -> None:
    hub = ChangeHub(env.database, SystemClock())
    page = hub.subscribe(SYSTEM)
    with pytest.raises(RuntimeError):
        await _rolled_back(env)
    made = await env.create("tags", name="committed")
    assert await asyncio.wait_for(anext(page), HANG_S) == ("tags", made["id"])


async def _rolled_back(env: Crm) -> None:
    async with env.database.write(SYSTEM) as tx:
        await records.create(tx, RECORD_TYPES["tags"], {"name": "rolled back"})
        raise RuntimeError
