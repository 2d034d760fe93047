"""No operation of the API document returns another customer's data to a customer who guesses ids."""

from __future__ import annotations

import re
from collections.abc import AsyncIterator
from typing import Any

import pytest
import pytest_asyncio

from tests.support.crm.api_world import Api, api
from threefold_crm.api import document
from threefold_crm.model.record_types import CUSTOMER_READABLE

pytestmark = pytest.mark.asyncio(loop_scope="module")
SECRET = "XYZZY"  # in every text field of the other customer's records


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def env() -> AsyncIterator[Api]:
    async with api() as running:
        yield running


async def _records_of_another_customer(env: Api) -> dict[str, str]:
    """Create one record of every type that does not belong to the customer; return the ids by record type."""
    other = env.who("other")["contact_id"]
    ids = {"contacts": other, "users": env.who("other")["id"]}
    await env.ask("PATCH", f"/contacts/{other}", {"role": SECRET, "phone": SECRET}, match='"1"')

    async def make(kind: str, by: str = "administrator", /, **values: Any) -> None:
        ids[kind] = (await env.make(kind, values, by=by))["id"]

    await make("accounts", name=SECRET)
    await make("affiliations", contact_id=other, account_id=ids["accounts"], role=SECRET)
    await make("notes", account_id=ids["accounts"], body=SECRET)
    await make("products", sku="open", name="Open to all", price_cents=1)
    await make("prices", product_id=ids["products"], currency="EUR", price_cents=1, valid_from="2026-01-01")
    await make("queries", "other", subject=SECRET)
    await make("requests", "other", subject=SECRET, kind="repair")
    await make("interactions", "other", body=SECRET, query_id=ids["queries"])
    await make("tasks", subject=SECRET)
    await make("deals", name=SECRET, account_id=ids["accounts"])
    await make("tags", name=SECRET)
    await make("taggings", tag_id=ids["tags"], record_kind="queries", record_id=ids["queries"])
    await make("teams", name=SECRET)
    await make(
        "policies", name=SECRET, record_kind="queries", priority=1, first_response_minutes=9, resolution_minutes=9
    )
    octets = {"Content-Type": "application/octet-stream"}
    file = await env.ask("POST", f"/queries/{ids['queries']}/attachments", raw=SECRET.encode(), headers=octets)
    ids["attachments"] = file.json()["id"]
    hook = await env.ask("POST", "/webhooks", {"url": "https://example.com/"}, by="administrator")
    ids["webhooks"] = hook.json()["id"]
    view = await env.ask("POST", "/views", {"kind": "deals", "name": SECRET, "shared": True})
    ids["views"] = view.json()["id"]
    return ids


def _body(operation: dict[str, Any], ids: dict[str, str]) -> Any:
    """A plausible request body of a customer. Forbidden operations are refused before the body is read."""
    name = operation["operationId"]
    if name.startswith("answer"):
        return {"body": "mine"}
    if name.startswith("rate"):
        return {"satisfaction": 1}
    if name == "createInteraction":
        return {"body": "mine", "query_id": ids["queries"]}
    if name == "createRequest":
        return {"subject": "x", "kind": "repair", "contact_id": ids["contacts"]}
    if name == "createQuery":
        return {"subject": "x", "contact_id": ids["contacts"]}
    return {}


@pytest.mark.slow
async def test_no_operation_returns_the_data_of_another_customer(env: Api) -> None:
    ids = await _records_of_another_customer(env)
    log = "SELECT count(*) FROM crm.log"
    before = await env.pg.sql(log)
    request_count = 0
    for path, item in document()["paths"].items():
        kind = path.removeprefix("/api/v1/").partition("/")[0]
        for method, operation in item.items():
            if operation["operationId"] == "openapi":
                continue
            for guess in sorted({ids.get(kind, ids["deals"]), ids["queries"]}) if "{id}" in path else [""]:
                target = re.sub(r"\{\w+\}", guess, path.removeprefix("/api/v1"))
                content, raw = _body(operation, ids) if "requestBody" in operation else None, None
                headers = {}
                if path.endswith("/attachments") and method == "post":
                    content, raw, headers = None, b"mine", {"Content-Type": "application/octet-stream"}
                answer = await env.ask(
                    method.upper(), target, content, raw=raw, headers=headers, by="customer", match='"1"'
                )
                request_count += 1
                assert SECRET.encode() not in answer.body, (method, target, answer.body)
                assert answer.status != 403, (method, target)
                if "{id}" in path and (kind not in CUSTOMER_READABLE or method != "get"):
                    assert answer.status == 404, (method, target, answer.status, answer.body)
    for target in ("/queries", "/requests", "/interactions", "/contacts", "/search"):
        for query in ({"q": SECRET}, {"q": SECRET[:3]}):
            if (target, query["q"]) != ("/interactions", SECRET):
                answer = await env.ask("GET", target, by="customer", **query)
                assert SECRET.encode() not in answer.body
    scoped = [("queries", "id", ids["queries"]), ("queries", "contact_id", ids["contacts"]),
              ("interactions", "query_id", ids["queries"]), ("contacts", "id.in", ids["contacts"])]  # fmt: skip
    for kind, name, value in scoped:
        assert (await env.ask("GET", f"/{kind}", by="customer", **{name: value})).json()["items"] == []
    assert await env.pg.sql(log) == before, "a request changed data"
    assert request_count > 250
