"""Records on a real PostgreSQL: create, update, list, delete, restore, and their history."""

from __future__ import annotations

import json
from collections.abc import AsyncIterator
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from typing import Any
from uuid import uuid4

import pytest
import pytest_asyncio

from tests.support.crm.database import EMPLOYEE, Crm, crm
from threefold.kernel.errors import BadInput, NotFound
from threefold_crm.model import list_query
from threefold_crm.model.crm_errors import Conflict, Invalid, Stale
from threefold_crm.model.list_query import Filter, ListQuery, PagePosition
from threefold_crm.model.permissions import SYSTEM
from threefold_crm.model.record_types import RECORD_TYPES
from threefold_crm.records import service as records
from threefold_crm.records.service import RecordPage


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def env() -> AsyncIterator[Crm]:
    async with crm() as running:
        yield running


pytestmark = pytest.mark.asyncio(loop_scope="module")


async def test_record_is_created_read_and_changed(env: Crm) -> None:
    created = await env.create("accounts", EMPLOYEE, name="  Acme ", country="de")
    assert (created["name"], created["country"], created["version"]) == ("Acme", "DE", 1)
    assert (created["created_by"], created["created_on"]) == (EMPLOYEE.user, EMPLOYEE.device)
    assert created["id"].version == 7
    assert await env.get("accounts", created["id"]) == created
    changed = await env.update("accounts", created, city="Köln")
    assert (changed["city"], changed["version"], changed["updated_by"]) == ("Köln", 2, None)
    with pytest.raises(Stale) as lost:
        await env.update("accounts", created, city="Bonn")
    assert "version 2" in lost.value.message
    assert (await env.get("accounts", created["id"]))["city"] == "Köln"
    with pytest.raises(NotFound):
        await env.get("contacts", created["id"])


async def test_all_invalid_fields_are_named_and_nothing_is_stored(env: Crm) -> None:
    with pytest.raises(Invalid) as refused:
        await env.create("contacts", email="nobody", version=3, nonsense=1, account_id=None, phone="1\n2")
    assert set(refused.value.fields) == {"full_name", "email", "version", "nonsense", "phone"}
    with pytest.raises(Invalid) as refused:
        await env.create("deals", name="x", account_id=uuid4(), owner_id=str(uuid4()))
    assert set(refused.value.fields) == {"account_id", "owner_id"}


async def test_record_with_a_client_generated_id_is_created_once(env: Crm) -> None:
    id_ = uuid4()
    await env.create("tags", id=id_, name="one")
    with pytest.raises(Conflict, match="with this id"):
        await env.create("tags", id=id_, name="two")
    with pytest.raises(Conflict, match="a tag with this name"):
        await env.create("tags", name="ONE")


async def test_all_lists_can_be_sorted_and_paged_in_both_directions(env: Crm) -> None:
    account = await env.create("accounts", name="Order")
    for number in range(7):
        value = {} if number % 3 else {"close_on": f"2026-01-0{number + 1}"}
        await env.create("deals", name=f"d{number % 2}", account_id=account["id"], value_cents=number % 4, **value)
    for kind in RECORD_TYPES.values():
        for field in (*kind.fields, *kind.columns):
            name = field if isinstance(field, str) else field.name
            if list_query.unsortable(kind, name):
                continue
            for sort in (name, f"-{name}"):
                all_ids = [row["id"] for row in await all_pages(env, kind.name, ListQuery(sort=sort, limit=200))]
                assert [row["id"] for row in await all_pages(env, kind.name, ListQuery(sort=sort, limit=2))] == all_ids
                assert [
                    row["id"] for row in await all_pages(env, kind.name, ListQuery(sort=sort, limit=3), js=True)
                ] == [str(each) for each in all_ids]
                assert len(set(all_ids)) == len(all_ids)
                for js in (False, True):
                    backward_rows = await read_backwards(env, kind.name, ListQuery(sort=sort, limit=2), js=js)
                    assert [str(row["id"]) for row in backward_rows] == [str(each) for each in all_ids], (
                        kind.name,
                        sort,
                        js,
                    )


async def read_page(env: Crm, kind: str, query: ListQuery, *, js: bool = False) -> RecordPage:
    async with env.database.read() as connection:
        if not js:
            return await records.page(connection, SYSTEM, RECORD_TYPES[kind], query)
        text, before, following = await records.page_json(connection, SYSTEM, RECORD_TYPES[kind], query)
        return RecordPage(json.loads(text), following, before)


async def read_backwards(env: Crm, kind: str, query: ListQuery, *, js: bool) -> list[dict[str, Any]]:
    """Page forward to the end and back again. Each page must be the same in both directions."""
    forward_pages: list[list[dict[str, Any]]] = []
    found = await read_page(env, kind, query, js=js)
    assert found.prev is None
    forward_pages.append(found.rows)
    while found.next is not None:
        found = await read_page(env, kind, replace(query, after=found.next), js=js)
        forward_pages.append(found.rows)
    rows = found.rows
    for seen in reversed(forward_pages[:-1]):
        found = await read_page(env, kind, replace(query, before=found.prev), js=js)
        assert found.rows == seen
        assert found.next is not None
        rows = found.rows + rows
    assert found.prev is None
    return rows


async def test_paging_backwards_is_consistent_with_concurrent_changes(env: Crm) -> None:
    created = [await env.create("tags", name=f"p{number:02}") for number in range(9)]
    query = ListQuery((Filter("name", "starts", "p"),), sort="name", limit=3)
    second = await read_page(env, "tags", replace(query, after=(await read_page(env, "tags", query)).next))
    await env.create("tags", name="p02a")  # one before the current page, one after it
    await env.create("tags", name="p05a")
    assert [row["name"] for row in second.rows] == ["p03", "p04", "p05"]
    previous = await read_page(env, "tags", replace(query, before=second.prev))
    assert [row["name"] for row in previous.rows] == ["p01", "p02", "p02a"], "no record is skipped"
    first = await read_page(env, "tags", replace(query, before=previous.prev))
    assert ([row["name"] for row in first.rows], first.prev) == (["p00"], None)
    again = await read_page(env, "tags", replace(query, after=previous.next))
    assert again.rows == second.rows
    following = await read_page(env, "tags", replace(query, after=again.next))
    assert [row["name"] for row in following.rows] == ["p05a", "p06", "p07"]
    for row in created:  # after deletions, an empty page still has a previous page
        await env.delete("tags", row["id"])
    for js in (False, True):
        empty = await read_page(env, "tags", replace(query, after=following.next), js=js)
        assert (empty.rows, empty.next) == ([], None)
        previous = await read_page(env, "tags", replace(query, before=empty.prev), js=js)
        assert [row["name"] for row in previous.rows] == ["p02a", "p05a"]
        before = await read_page(env, "tags", replace(query, before=previous.prev or first.prev or second.prev), js=js)
        assert before.next is not None
        assert [row["name"] for row in (await read_page(env, "tags", replace(query, after=before.next))).rows]


async def test_page_position_must_match_the_sort_order_and_one_direction(env: Crm) -> None:
    position = PagePosition("-updated_at", "2026-01-01", uuid4()).encoded()
    with pytest.raises(BadInput, match="not both"):
        list_query.parse(RECORD_TYPES["tags"], [("sort", "-updated_at"), ("after", position), ("before", position)])
    with pytest.raises(BadInput, match="sorted by"):
        list_query.parse(RECORD_TYPES["tags"], [("sort", "name"), ("before", position)])
    with pytest.raises(NotFound):
        await read_page(env, "tags", ListQuery(sort="name", before=PagePosition("name", None, uuid4()).encoded()))


async def all_pages(env: Crm, kind: str, query: ListQuery, *, js: bool = False) -> list[dict[str, Any]]:
    rows: list[dict[str, Any]] = []
    async with env.database.read() as connection:
        while True:
            if js:
                text, _, following = await records.page_json(connection, SYSTEM, RECORD_TYPES[kind], query)
                rows += json.loads(text)
            else:
                found = await records.page(connection, SYSTEM, RECORD_TYPES[kind], query)
                rows, following = rows + found.rows, found.next
            if following is None:
                return rows
            query = ListQuery(query.filters, query.sort, following, query.limit, query.deleted, query.text)


async def test_timeline_shows_who_changed_what_and_the_earlier_record(env: Crm) -> None:
    contact = await env.contact(phone="1", consent_mail=True)
    async with env.database.write(EMPLOYEE, "called back") as tx:
        second = await records.update(tx, RECORD_TYPES["contacts"], contact["id"], {"phone": "2", "role": "Boss"}, 1)
    await env.delete("contacts", contact["id"], 2)
    async with env.database.read() as connection:
        entries = await records.timeline(connection, SYSTEM, RECORD_TYPES["contacts"], contact["id"])
        assert [entry["version"] for entry in entries] == [3, 2, 1]
        assert entries[1]["changes"] == {"phone": ["1", "2"], "role": ["", "Boss"]}
        assert (entries[1]["actor"], entries[1]["reason"]) == (EMPLOYEE.user, "called back")
        assert entries[2]["changes"]["phone"] == [None, "1"]
        assert "updated_at" not in entries[0]["changes"]
        assert await records.timeline(
            connection, SYSTEM, RECORD_TYPES["contacts"], contact["id"], after=3, limit=1
        ) == [entries[1]]
        earlier = await records.as_of(
            connection, SYSTEM, RECORD_TYPES["contacts"], contact["id"], contact["created_at"]
        )
        assert earlier == contact
        earlier = await records.as_of(connection, SYSTEM, RECORD_TYPES["contacts"], contact["id"], second["updated_at"])
        assert earlier == second
        before = contact["created_at"] - timedelta(seconds=1)
        with pytest.raises(NotFound):
            await records.as_of(connection, SYSTEM, RECORD_TYPES["contacts"], contact["id"], before)
        assert contact["created_at"] < datetime.now(UTC)
