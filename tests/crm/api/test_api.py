"""Records in the HTTP API: lists, conditional requests, the recycle bin, history, bulk changes, and invalid input."""

from __future__ import annotations

from collections.abc import AsyncIterator
from uuid import uuid4

import pytest
import pytest_asyncio

from tests.support.crm.api_world import Api, api


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def env() -> AsyncIterator[Api]:
    async with api() as running:
        yield running


pytestmark = pytest.mark.asyncio(loop_scope="module")
UNKNOWN_ID = "0199a3c2-7d10-7f3a-9c55-2f6f0d8a4b11"


async def test_record_is_created_read_changed_deleted_and_restored(env: Api) -> None:
    created = await env.ask("POST", "/accounts", {"name": " Acme ", "country": "DE"})
    assert created.status == 201
    assert created.headers["etag"] == '"1"'
    path = created.headers["location"].removeprefix("/api/v1")
    read = await env.ask("GET", path)
    assert read.json() == created.json()
    assert read.json()["name"] == "Acme"
    assert read.json()["created_by"] == env.who("employee")["id"]
    assert read.json()["created_on"] == env.people["employee"].who["device"]["id"]
    assert (await env.ask("GET", path, headers={"If-None-Match": '"1"'})).status == 304

    changed = await env.ask("PATCH", path, {"city": "Köln"}, match='"1"')
    assert (changed.status, changed.headers["etag"], changed.json()["city"], changed.json()["name"]) == (
        200,
        '"2"',
        "Köln",
        "Acme",
    )
    assert (await env.ask("GET", path, headers={"If-None-Match": '"1"'})).status == 200

    assert (await env.ask("DELETE", path, match='"2"')).status == 204
    assert (await env.ask("GET", path)).status == 404
    deleted = await env.ask("GET", path, deleted="true")
    assert deleted.json()["deleted_at"] is not None
    assert [one["id"] for one in (await env.ask("GET", "/accounts", deleted="true")).json()["items"]] == [
        created.json()["id"]
    ]
    restored = await env.ask("POST", f"{path}/restore")
    assert (restored.status, restored.json()["deleted_at"]) == (200, None)
    assert restored.headers["etag"] == f'"{restored.json()["version"]}"'

    timeline = (await env.ask("GET", f"{path}/timeline")).json()
    assert [entry["op"] for entry in timeline["items"]] == ["update", "update", "update", "create"]
    assert timeline["items"][2]["changes"]["city"] == ["", "Köln"]
    assert timeline["items"][2]["actor_name"] == "Bob"
    first = timeline["items"][-1]["at"]
    earlier = await env.ask("GET", path, as_of=first)
    assert (earlier.status, earlier.json()["city"], earlier.json()["version"]) == (200, "", 1)


async def test_lost_update_is_refused(env: Api) -> None:
    created = await env.make("teams", {"name": "North"}, by="administrator")
    path = f"/teams/{created['id']}"
    assert (await env.ask("PATCH", path, {"name": "A"}, match='"1"', by="administrator")).status == 200
    late = await env.ask("PATCH", path, {"name": "B"}, match='"1"', by="administrator")
    assert (late.status, late.json()["type"]) == (412, "urn:threefold:problem:stale")
    assert (await env.ask("DELETE", path, match='"1"', by="administrator")).status == 412
    assert (
        await env.ask("PATCH", path, {"name": "B"}, match='"99999999999999999999"', by="administrator")
    ).status == 412
    assert (await env.ask("PATCH", path, {"name": "B"}, by="administrator")).status == 428
    for invalid in ("1", '"x"', '""', '"2', "2, 3"):
        assert (await env.ask("PATCH", path, {"name": "B"}, match=invalid, by="administrator")).status == 400, invalid
    assert (await env.ask("GET", path)).json()["name"] == "A"


async def test_pages_contain_every_record_once(env: Api) -> None:
    for number in range(7):
        await env.make("products", {"sku": f"P{number}", "name": f"Part {number % 3}", "price_cents": number})
    seen: list[str] = []
    after: dict[str, str] = {}
    while True:
        page = (await env.ask("GET", "/products", sort="name", limit=3, **{"name.starts": "Part"}, **after)).json()
        seen += [one["sku"] for one in page["items"]]
        if page["next"] is None:
            break
        after = {"after": page["next"]}
    assert len(seen) == 7
    assert sorted(seen) == [f"P{number}" for number in range(7)]
    found = (await env.ask("GET", "/products", **{"price_cents.ge": 5, "sort": "-price_cents"})).json()["items"]
    assert [one["price_cents"] for one in found] == [6, 5]
    record = (await env.ask("GET", f"/products/{found[0]['id']}")).json()
    assert {**found[0], "created_at": "", "updated_at": ""} == {**record, "created_at": "", "updated_at": ""}


async def test_bulk_request_is_atomic(env: Api) -> None:
    one = await env.make("tags", {"name": "red"})
    two = await env.make("tags", {"name": "blue"})
    bad = [
        {"do": "create", "record": {"name": "green"}},
        {"do": "create", "record": {"name": "red"}},
        {"do": "change", "id": one["id"], "version": 1, "changes": {"name": "   "}},
        {"do": "delete", "id": UNKNOWN_ID, "version": 1},
    ]
    refused = await env.ask("POST", "/tags/bulk", {"items": bad[:2] + bad[3:]})
    assert refused.status == 409
    assert set(refused.json()["fields"]) == {"items.1", "items.2"}
    assert (await env.ask("POST", "/tags/bulk", {"items": bad})).json()["fields"].keys() == {
        "items.2.change.changes.name"
    }
    stale = [{"do": "change", "id": two["id"], "version": 7, "changes": {"name": "navy"}}, *bad[:1]]
    answer = await env.ask("POST", "/tags/bulk", {"items": stale})
    assert (answer.status, set(answer.json()["fields"])) == (412, {"items.0"})
    assert {tag["name"] for tag in (await env.ask("GET", "/tags")).json()["items"]} == {"red", "blue"}

    good = [
        {"do": "create", "record": {"name": "green", "id": UNKNOWN_ID}},
        {"do": "change", "id": one["id"], "version": 1, "changes": {"name": "crimson"}},
        {"do": "delete", "id": two["id"], "version": 1},
    ]
    done = await env.ask("POST", "/tags/bulk", {"items": good})
    assert [item["version"] for item in done.json()["items"]] == [1, 2, 2]
    assert {tag["name"] for tag in (await env.ask("GET", "/tags")).json()["items"]} == {"green", "crimson"}


@pytest.mark.parametrize(
    ("body", "status"),
    [
        (b'{"name":"x"', 400),
        (b"", 400),
        (b"[" * 100_000, 400),
        (b'{"name":"' + b"\xff" + b'"}', 400),
        (b'{"name":"\\ud800"}', 400),
        (b'{"name":"\\ud800\\u0041"}', 400),
        (b'{"name":"x","employees":' + b"9" * 5000 + b"}", 400),
        (b'{"name":"x","employees":1e999}', 422),
        (b'{"name":"x","employees":NaN}', 422),
        (b'{"name":"x","employees":1.5}', 422),
        (b'{"name":"x","employees":5.0}', 201),
        (b'{"name":"x","employees":"5"}', 422),
        (b'{"name":"x","employees":true}', 422),
        (b'{"name":"x","employees":99999999999}', 422),
        (b'{"name":"x","owner_id":"0199a3c27d107f3a9c552f6f0d8a4b11"}', 422),
        (b'{"name":"x\\u0000"}', 422),
        (b'{"name":"x\\ny"}', 422),
        (b'{"name":"   "}', 422),
        (b'{"name":"' + b"x" * 201 + b'"}', 422),
        (b'{"name":5}', 422),
        (b'{"name":null}', 422),
        (b'{"name":"x","nmae":"y"}', 422),
        (b'{"name":"x","version":9}', 422),
        (b'{"name":"x","city":null}', 422),
        (b'{"name":"x","country":"D"}', 422),
        (b'{"name":"x","owner_id":"' + UNKNOWN_ID.encode() + b'"}', 422),
        (b'["name"]', 422),
        (b"null", 422),
        (b'{"name":"' + b"x" * 2_000_000 + b'"}', 413),
    ],
    ids=range(29),
)
async def test_body_is_validated(env: Api, body: bytes, status: int) -> None:
    try:
        answer = await env.ask("POST", "/accounts", raw=body)
    except (BrokenPipeError, ConnectionResetError):  # the server responded before it read the whole body
        assert status == 413
        return
    assert answer.status == status, answer.body
    if status != 201:
        assert answer.headers["content-type"] == "application/problem+json"
        assert answer.json()["detail"]


@pytest.mark.parametrize(
    "due",
    ["2026-01-01", "2026-01-01T00:00:00", "1700000000", 1700000000, "0001-01-01T00:00:00Z", "9999-12-31T23:59:59-12:00",
     "infinity", "2026-02-30T00:00:00Z", "now", ""],
)  # fmt: skip
async def test_invalid_time_is_refused(env: Api, due: object) -> None:
    assert (await env.ask("POST", "/tasks", {"subject": "x", "due_at": due})).status == 422


async def test_times_and_dates_are_returned_in_utc(env: Api) -> None:
    for given, returned in (
        ("2026-01-01T02:00:00+02:00", "2026-01-01T00:00:00Z"),
        ("2026-01-01T00:00:00.5Z", "2026-01-01T00:00:00.500000Z"),
        (None, None),
    ):
        assert (await env.make("tasks", {"subject": "x", "due_at": given}))["due_at"] == returned
    product = await env.make("products", {"sku": "dated", "name": "x", "price_cents": 5})
    price = {"product_id": product["id"], "currency": "USD", "price_cents": 7, "valid_from": "2028-02-29"}
    created = await env.make("prices", price)
    assert created["valid_from"] == "2028-02-29"
    assert (await env.ask("POST", "/prices", {**price, "valid_from": "2027-02-29"})).status == 422
    assert (await env.ask("POST", "/prices", {**price, "valid_from": 20_000})).status == 422
    assert (await env.ask("POST", "/prices", price)).status == 409


@pytest.mark.parametrize(
    ("query", "status"),
    [
        ("nmae=x", 422),
        ("name.like=x", 422),
        ("employees=x", 422),
        ("employees.le=99999999999999999999999", 422),
        ("created_at.ge=yesterday", 422),
        ("owner_id=5", 422),
        ("sort=nmae", 422),
        ("sort=name;drop", 422),
        ("limit=0", 422),
        ("limit=201", 422),
        ("limit=1&limit=2", 422),
        ("limit=%C2%B2", 422),
        ("deleted=maybe", 422),
        ("name=%00", 422),
        ("name=%ff", 400),
        ("after=nonsense", 400),
        ("after=W10", 400),
        ("after=" + "W" * 999, 400),
        ("after=WyItdXBkYXRlZF9hdCIsIm5vdyIsIjAxOTlhM2MyLTdkMTAtN2YzYS05YzU1LTJmNmYwZDhhNGIxMSJd", 200),
        ("after=WyItdXBkYXRlZF9hdCIsIngiLCIwMTk5YTNjMi03ZDEwLTdmM2EtOWM1NS0yZjZmMGQ4YTRiMTEiXQ", 422),
        ("name=" + "x" * 20_000, 414),
        ("&".join(["name=x"] * 21), 422),
        ("name=%27%3B+DROP+TABLE+crm.accounts%3B--", 200),
        ("name.contains=%25_%5C", 200),
    ],
)
async def test_query_is_validated(env: Api, query: str, status: int) -> None:
    answer = await env.ask("GET", f"/accounts?{query}")
    assert answer.status == status, answer.body


async def test_unknown_paths_are_404_and_other_methods_405(env: Api) -> None:
    for path in (
        "/nothing",
        "/accounts/x",
        "/accounts/x/y/z/w",
        f"/accounts/{UNKNOWN_ID}",
        f"/accounts/{UNKNOWN_ID}/nothing",
        "/",
    ):
        assert (await env.ask("GET", path)).status == 404, path
    answer = await env.ask("PUT", "/accounts", {"name": "x"})
    assert (answer.status, answer.headers["allow"]) == (405, "GET, HEAD, POST")
    assert (await env.ask("HEAD", "/accounts")).status == 200
    plain = {"Content-Type": "text/plain"}
    assert (await env.ask("POST", "/accounts", raw=b'{"name":"x"}', headers=plain)).status == 415


async def test_customer_reads_and_writes_only_their_own_records(env: Api) -> None:
    own_query = await env.make("queries", {"subject": "Mine"}, by="customer")
    assert own_query["contact_id"] == env.who("customer")["contact_id"]
    other_query = await env.make("queries", {"subject": "Theirs"}, by="other")
    case_path = f"/queries/{other_query['id']}"
    assert (await env.ask("GET", case_path, by="customer")).status == 404
    assert [one["id"] for one in (await env.ask("GET", "/queries", by="customer")).json()["items"]] == [own_query["id"]]
    foreign = {"subject": "x", "contact_id": env.who("other")["contact_id"]}
    assert (await env.ask("POST", "/queries", foreign, by="customer")).status == 404
    own = {"subject": "x", "contact_id": env.who("customer")["contact_id"]}
    assert (await env.ask("POST", "/queries", own, by="customer")).status == 201
    forbidden = await env.ask("POST", "/queries", {"subject": "x", "priority": 1}, by="customer")
    assert (forbidden.status, forbidden.json()["type"]) == (403, "urn:threefold:problem:forbidden")
    for method, path in (
        ("GET", "/users"), ("GET", "/teams"), ("GET", "/deals"), ("POST", "/accounts"),
        ("DELETE", f"/queries/{own_query['id']}"),
        ("PATCH", f"/queries/{own_query['id']}"), ("GET", f"/queries/{own_query['id']}/timeline"),
        ("POST", "/queries/bulk"),
        ("GET", "/queries?deleted=true"), ("GET", f"/queries/{own_query['id']}?as_of=2026-01-01T00:00:00Z"),
    ):  # fmt: skip
        assert (await env.ask(method, path, by="customer")).status == 404, path


async def test_unknown_and_foreign_cases_get_the_same_response(env: Api) -> None:
    foreign = await env.make("queries", {"subject": "Not yours"}, by="other")
    responses = [
        await env.ask("POST", "/interactions", {"query_id": id_, "body": "x"}, by="customer")
        for id_ in (foreign["id"], str(uuid4()))
    ]
    assert [answer.status for answer in responses] == [404, 404]
    assert responses[0].body == responses[1].body


async def test_employees_read_records_that_only_administrators_change(env: Api) -> None:
    assert (await env.ask("GET", "/teams")).status == 200
    refused = await env.ask("POST", "/teams", {"name": "South"})
    assert (refused.status, refused.json()["type"]) == (403, "urn:threefold:problem:forbidden")
