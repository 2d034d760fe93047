"""Deleted attachments can be restored, and the storage of each customer is limited."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from typing import Any
from uuid import UUID, uuid4

import pytest
import pytest_asyncio

from tests.support.crm.api_world import Api, api
from tests.support.crm.statements import world as open_pages
from threefold.kernel.clock import SystemClock
from threefold.kernel.errors import NotFound
from threefold_crm.model.permissions import Actor, UserRole
from threefold_crm.sql.crm_database import Database

pytestmark = pytest.mark.asyncio(loop_scope="module")

OCTETS = {"Content-Type": "application/octet-stream"}


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def env() -> AsyncIterator[Api]:
    async with api() as running:
        yield running


async def _upload(env: Api, path: str, data: bytes, *, by: str = "employee", name: str = "a.txt") -> Any:
    return await env.ask("POST", f"{path}/attachments", raw=data, headers=OCTETS, by=by, name=name)


async def _page(env: Api, target: str, by: str = "employee") -> Any:
    """Request a page of the CRM as this person. Errors are raised."""
    user = env.who(by)
    contact = UUID(user["contact_id"]) if user["role"] == "customer" else None
    actor = Actor(UserRole(user["role"]), user=UUID(user["id"]), contact=contact, name=user["name"])
    async with Database(env.pg.dsn(), SystemClock()) as database, open_pages(database, actor) as page_client:
        return await page_client.ask("GET", target)


async def _change_settings(env: Api, **values: Any) -> None:
    now = await env.ask("GET", "/settings", by="administrator")
    wanted = {"files_per_customer": 500, "mib_per_customer": 1024, "audit_days": None} | values
    done = await env.ask("PUT", "/settings", wanted, by="administrator", match=now.headers["etag"])
    assert done.status == 200, done.body


async def test_deleted_files_are_listed_with_who_and_when_and_can_be_restored(env: Api) -> None:
    case = await env.make("queries", {"subject": "It hums"}, by="customer")
    path = f"/queries/{case['id']}"
    files = [(await _upload(env, path, str(n).encode(), name=f"photo-{n}.jpg")).json() for n in range(3)]
    for file in files:
        assert (await env.ask("DELETE", f"/attachments/{file['id']}")).status == 204
    assert (await env.ask("GET", f"{path}/attachments")).json()["items"] == []
    first = (await env.ask("GET", "/attachments/deleted", limit=2)).json()
    second = (await env.ask("GET", "/attachments/deleted", limit=2, after=first["next"])).json()
    assert [one["name"] for one in first["items"] + second["items"]] == ["photo-2.jpg", "photo-1.jpg", "photo-0.jpg"]
    assert (second["next"], first["prev"]) == (None, None)
    previous = (await env.ask("GET", "/attachments/deleted", limit=2, before=second["prev"])).json()
    assert previous["items"] == first["items"]
    employee = env.who("employee")
    assert {(one["deleted_by"], one["who"]) for one in first["items"]} == {(employee["id"], employee["name"])}
    for target in ("/bin/files", f"/records{path}"):
        html = (await _page(env, target)).body.decode()
        assert "photo-1.jpg" in html, target
        assert f"by {employee['name']}" in html, target
        assert f"/files/{files[1]['id']}/restore" in html, target
    assert (await env.ask("POST", f"/attachments/{files[1]['id']}/restore")).status == 204
    assert (await env.ask("POST", f"/attachments/{files[1]['id']}/restore")).status == 404
    assert [one["name"] for one in (await env.ask("GET", f"{path}/attachments")).json()["items"]] == ["photo-1.jpg"]
    assert f"/files/{files[1]['id']}/restore" not in (await _page(env, "/bin/files")).body.decode()


async def test_customers_cannot_see_deleted_files(env: Api) -> None:
    case = await env.make("queries", {"subject": "It hums"}, by="customer")
    file = (await _upload(env, f"/queries/{case['id']}", b"x", by="customer", name="secret.txt")).json()
    assert (await env.ask("DELETE", f"/attachments/{file['id']}")).status == 204
    for person in ("customer", "other"):
        assert (await env.ask("GET", "/attachments/deleted", by=person)).status == 404
        assert (await env.ask("GET", f"/attachments/{file['id']}", by=person)).status == 404
        assert (await env.ask("POST", f"/attachments/{file['id']}/restore", by=person)).status == 404
        for target in ("/bin/files", f"/files/{file['id']}"):
            with pytest.raises(NotFound):
                await _page(env, target, by=person)
    case_page = await _page(env, f"/cases/queries/{case['id']}", by="customer")
    assert b"secret.txt" not in case_page.body


async def test_deleted_record_keeps_and_shows_its_files(env: Api) -> None:
    task = await env.make("tasks", {"subject": "Call"})
    file = (await _upload(env, f"/tasks/{task['id']}", b"minutes", name="minutes.txt")).json()
    assert (await env.ask("DELETE", f"/tasks/{task['id']}", match='"1"')).status == 204
    page = await _page(env, f"/records/tasks/{task['id']}")
    assert (page.status, b"minutes.txt" in page.body) == (200, True)
    assert (await _page(env, f"/files/{file['id']}")).body == b"minutes"


async def test_storage_of_one_customer_is_limited(env: Api) -> None:
    case = await env.make("queries", {"subject": "It hums"}, by="other")
    path = f"/queries/{case['id']}"
    await _change_settings(env, files_per_customer=3)
    uploads = [await _upload(env, path, bytes([n]), by="other") for n in range(3)]
    assert [each.status for each in uploads] == [201] * 3
    refused = await _upload(env, path, b"one more", by="other")
    assert (refused.status, refused.json()["fields"]["file"]) == (422, "exceeds your limit of 3 files")
    assert refused.json()["hint"]
    assert (await _upload(env, path, b"ours")).status == 201, "the limit does not apply to employees"
    own_case = await env.make("queries", {"subject": "Mine"}, by="customer")
    assert (await _upload(env, f"/queries/{own_case['id']}", b"x", by="customer")).status == 201, (
        "the limit applies to each customer separately"
    )
    await env.ask("DELETE", f"/attachments/{uploads[0].json()['id']}")
    assert (await _upload(env, path, b"one more", by="other")).status == 201, "deleted files do not count"

    await _change_settings(env, mib_per_customer=1)
    large = await _upload(env, path, bytes(2**20 - 5), by="other")
    assert (large.status, "1 MiB" in large.json()["fields"]["file"]) == (422, True)
    stored = await env.pg.sql(f"SELECT count(*) FROM crm.attachments WHERE record_id = '{case['id']}'")
    assert stored == [(5,)], "a refused upload leaves no file"
    assert (await _upload(env, path, bytes(2**20 - 100), by="other")).status == 201
    await _change_settings(env)


async def test_concurrent_uploads_cannot_exceed_the_limit(env: Api) -> None:
    case = await env.make("queries", {"subject": "Many"}, by="customer")
    count = "SELECT count(*) FROM crm.attachments WHERE deleted_at IS NULL AND created_by = '{}'"
    own_count = count.format(env.who("customer")["id"])
    stored = (await env.pg.sql(own_count))[0][0]
    await _change_settings(env, files_per_customer=stored + 2)
    sent = [_upload(env, f"/queries/{case['id']}", uuid4().bytes, by="customer") for _ in range(8)]
    statuses = sorted(answer.status for answer in await asyncio.gather(*sent))
    assert statuses == [201] * 2 + [422] * 6
    assert (await env.pg.sql(own_count))[0][0] == stored + 2
    await _change_settings(env)
