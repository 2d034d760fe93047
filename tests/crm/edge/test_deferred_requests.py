"""Without a writable database, reads continue; requests are stored on two stores and filed later, once."""

from __future__ import annotations

import asyncio
import json
import uuid
from collections.abc import AsyncIterator
from typing import Any

import pytest
import pytest_asyncio

from tests.support.crm.deployment import CrmDeployment, crm_deployment
from tests.support.crm.edge_client import Client
from tests.support.waiting import Polls, next_poll

pytestmark = [pytest.mark.asyncio(loop_scope="module"), pytest.mark.slow]

QUERY = {"subject": "The door is stuck", "body": "Since this morning."}


def key() -> str:
    return str(uuid.uuid4())


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def env() -> AsyncIterator[CrmDeployment]:
    async with crm_deployment(edges=2) as running:
        yield running


@pytest_asyncio.fixture(loop_scope="module")
async def crm(env: CrmDeployment) -> AsyncIterator[CrmDeployment]:
    yield env
    await env.reset()


async def test_request_is_on_two_stores_before_it_is_accepted(crm: CrmDeployment) -> None:
    await crm.lose_primary()
    crm.stores["S1"].stop()  # does not respond
    on_two_stores = await crm.ask("customer", "POST", "/api/v1/queries", {**QUERY, "subject": "On two"}, key=key())
    assert on_two_stores.status == 202, on_two_stores.body
    crm.stores["S2"].kill()
    retried_key = key()
    on_one_store = await crm.ask("customer", "POST", "/api/v1/queries", {**QUERY, "subject": "On one"}, key=retried_key)
    assert on_one_store.status == 503, on_one_store.body
    assert on_one_store.code == "not-saved", "the outcome is unknown"
    # All edges and the disk of the first store are lost. A request that was on two stores is still available.
    crm.edges[0].kill()
    crm.stores["S1"].kill()
    crm.stores["S1"].wipe()
    crm.stores["S2"].start()
    await crm.stores["S2"].ready()
    await crm.start()
    again = await crm.ask("customer", "POST", "/api/v1/queries", {**QUERY, "subject": "On one"}, key=retried_key)
    assert again.status == 202, again.body
    await crm.restore_writes(promote=False)
    for answer in (on_two_stores, again):
        assert (await crm.until(answer.json()["id"]))["state"] == "applied"
    rows = await crm.sql("SELECT subject FROM crm.queries WHERE subject LIKE 'On %' ORDER BY subject")
    assert rows == [("On one",), ("On two",)]
    crm.stores["S1"].start()
    await crm.stores["S1"].ready()


async def test_request_sent_to_two_edges_is_filed_once(crm: CrmDeployment) -> None:
    await crm.lose_primary()
    keys = [key() for _ in range(12)]

    async def send(n: int, edge: int) -> Any:
        sent = {**QUERY, "subject": f"n {n:02}"}
        return await crm.ask("customer", "POST", "/api/v1/queries", sent, key=keys[n], edge=edge)

    ids = []
    for n in range(len(keys)):
        answers = await asyncio.gather(send(n, 0), send(n, 1))
        assert {each.status for each in answers} <= {202, 503}, [each.body for each in answers]
        assert len({each.json()["id"] for each in answers if each.status == 202}) == 1
        ids += [each.json()["id"] for each in answers if each.status == 202][:1]
    await crm.restore_writes(promote=False)
    # Repeated requests go directly to the database at the same time.
    direct = await asyncio.gather(*(send(n, n % 2) for n in range(len(keys))))
    assert {each.status for each in direct} <= {201, 202, 409}
    for id_ in ids:
        assert (await crm.until(id_, edge=1))["state"] == "applied"
    rows = await crm.sql(
        "SELECT subject, count(*) FROM crm.queries WHERE subject LIKE 'n %' GROUP BY 1 ORDER BY min(created_at)"
    )
    assert rows == [(f"n {n:02}", 1) for n in range(len(keys))]


async def test_proof_is_valid_once_before_and_after_the_outage(crm: CrmDeployment) -> None:
    await crm.lose_primary()
    client = crm.people["customer"]
    reads, writes = client.headers("GET", "/api/v1/me"), client.headers("POST", "/api/v1/queries")
    body = json.dumps({**QUERY, "subject": "Proved once"}).encode()
    writes["Content-Type"] = "application/json"

    def send(method: str, target: str, content: bytes | None, headers: Any, edge: int = 0) -> Any:
        edge_client = Client(crm.origin, ("127.0.0.1", crm.edges[edge].port))
        return edge_client.send(method, target, content, headers)

    assert send("GET", "/api/v1/me", None, reads).status == 200
    assert send("GET", "/api/v1/me", None, reads).code == "proof"
    first = send("POST", "/api/v1/queries", body, writes)
    assert first.status == 202
    assert send("POST", "/api/v1/queries", body, writes).code == "proof"
    replayed = send("POST", "/api/v1/queries", body, writes, edge=1)
    if replayed.status == 202:  # the other edge does not know the proof, but returns the same intake
        assert replayed.json()["id"] == first.json()["id"]
    await crm.restore_writes(promote=False)
    await crm.until(first.json()["id"])
    for edge in (0, 1):
        assert send("GET", "/api/v1/me", None, reads, edge).code == "proof"
        assert send("POST", "/api/v1/queries", body, writes, edge).code == "proof"
    assert await crm.sql("SELECT count(*) FROM crm.queries WHERE subject = 'Proved once'") == [(1,)]


async def test_requests_of_revoked_devices_and_invalid_requests_are_rejected_with_a_reason(crm: CrmDeployment) -> None:
    case = (await crm.ask("other", "POST", "/api/v1/queries", QUERY, key=key())).json()["id"]
    await crm.lose_primary()
    revoked_request = await crm.ask(
        "thief", "POST", "/api/v1/queries", {**QUERY, "subject": "Of a revoked device"}, key=key()
    )
    answer_request = await crm.ask(
        "other", "POST", f"/api/v1/queries/{case}/answers", {"body": "More of it."}, key=key()
    )
    assert (revoked_request.status, answer_request.status) == (202, 202)
    for edge in crm.edges:
        edge.kill()
    await crm.two.primary.server.start()
    device = crm.people["thief"].who["device"]["id"]
    await crm.sql("UPDATE edge.devices SET revoked_at = now() WHERE id = %s", (device,))
    await crm.sql("UPDATE crm.queries SET deleted_at = now() WHERE id = %s", (case,))
    await asyncio.gather(crm.start(0), crm.start(1))
    rejected = await crm.until(revoked_request.json()["id"], "employee")
    assert (rejected["state"], rejected["problem"]["detail"]) == ("rejected", "the device that sent it was revoked")
    assert json.loads(rejected["sent"]["body"])["subject"] == "Of a revoked device", "the rejected request is kept"
    impossible = await crm.until(answer_request.json()["id"], "other")
    assert (impossible["state"], impossible["problem"]["status"]) == ("rejected", 404)
    assert await crm.sql("SELECT count(*) FROM crm.queries WHERE subject = 'Of a revoked device'") == [(0,)]
    assert (await crm.ask("thief", "GET", "/api/v1/me")).status == 401
    listed = (await crm.ask("employee", "GET", "/api/v1/intake")).json()["items"]
    assert {each["id"] for each in listed} == {rejected["id"], impossible["id"]}
    handled = await crm.ask("employee", "POST", f"/api/v1/intake/{rejected['id']}/handled", {})
    assert handled.status == 200, handled.body
    assert len((await crm.ask("employee", "GET", "/api/v1/intake")).json()["items"]) == 1
    assert (await crm.ask("other", "POST", f"/api/v1/intake/{impossible['id']}/handled", {})).status == 404


async def test_stored_requests_of_one_customer_are_limited(crm: CrmDeployment) -> None:
    await crm.lose_primary()
    big = {**QUERY, "body": "x" * 19_000}
    statuses = []
    for n in range(34):
        answer = await crm.ask("customer", "POST", "/api/v1/queries", {**big, "subject": f"{n}"}, key=key())
        statuses.append(answer.status)
    assert statuses == [202] * 30 + [429] * 4
    assert int(answer.headers["retry-after"]) >= 1
    fits = await crm.ask("other", "POST", "/api/v1/queries", QUERY, key=key())
    assert fits.status == 202, "the limit applies to each customer separately"
    padded = json.dumps(QUERY).encode() + b" " * 200_000
    assert (await crm.ask("other", "POST", "/api/v1/queries", padded, key=key())).status in {413, 503}


async def test_without_stores_requests_are_refused_for_a_later_retry() -> None:
    async with crm_deployment(deferring=False) as crm:
        await crm.lose_primary()
        answer = await crm.ask("customer", "POST", "/api/v1/queries", QUERY, key=key())
        assert (answer.status, answer.code) == (503, "unavailable")
        assert int(answer.headers["retry-after"]) >= 1
        assert answer.headers["threefold-writes"] == "refused"
        assert (await crm.ask("customer", "GET", "/api/v1/queries")).status == 200
        await crm.restore_writes(promote=False)
        assert (await crm.ask("customer", "POST", "/api/v1/queries", QUERY, key=key())).status == 201


async def test_read_only_mode_reports_its_reason_and_survives_restarts(crm: CrmDeployment) -> None:
    sent = {"read_only": True, "reason": "counting the stock", "until": "2031-05-06T22:00:00Z"}
    assert (await crm.ask("employee", "PUT", "/api/v1/read-only", sent)).status == 403
    assert (await crm.ask("customer", "PUT", "/api/v1/read-only", sent)).status == 404
    assert (await crm.ask("administrator", "PUT", "/api/v1/read-only", sent)).status == 200
    crm.edges[0].kill()
    await crm.start()
    for edge in (0, 1):
        while (await crm.ask("customer", "GET", "/api/v1/me", edge=edge)).headers["threefold-writes"] != "refused":
            await next_poll(0.1)
        answer = await crm.ask("customer", "POST", "/api/v1/queries", QUERY, key=key(), edge=edge)
        assert (answer.status, answer.code) == (503, "read-only")
        assert "counting the stock until 2031-05-06 22:00 UTC" in answer.json()["detail"]
        assert answer.headers["retry-after"] == "3600"
        assert (await crm.ask("customer", "GET", "/api/v1/queries", edge=edge)).status == 200
    assert json.loads(crm.run("read-only", "status").stdout.splitlines()[-1])["reason"] == "counting the stock"
    assert crm.run("read-only", "off").returncode == 0
    while (await crm.ask("customer", "GET", "/api/v1/me")).headers["threefold-writes"] != "taken":
        await next_poll(0.1)
    assert (await crm.ask("customer", "POST", "/api/v1/queries", QUERY, key=key())).status == 201

    # The --read-only option works without a writable database: the edge serves the standby and files no requests.
    await crm.lose_primary()
    crm.edges[1].kill()
    await crm.start(1, "--read-only")
    answer = await crm.ask("customer", "POST", "/api/v1/queries", QUERY, key=key(), edge=1)
    assert (answer.status, answer.code) == (503, "read-only")
    assert (await crm.ask("customer", "GET", "/api/v1/queries", edge=1)).status == 200
    crm.edges[1].kill()
    await crm.start(1)


async def test_customer_requests_are_served_during_a_failover(env: CrmDeployment) -> None:
    made = await env.ask("customer", "POST", "/api/v1/queries", QUERY, key=key())
    assert made.status == 201, made.body
    assert made.headers["threefold-site"] == "north"
    assert made.headers["threefold-age"] == "0"
    case = made.json()["id"]
    await env.lose_primary()

    read = await env.ask("customer", "GET", f"/api/v1/queries/{case}")
    assert read.status == 200
    assert read.headers["threefold-site"] == "south"
    assert read.headers["threefold-writes"] == "deferred"
    async for _ in Polls("age of a second"):
        if int((await env.ask("customer", "GET", "/api/v1/me")).headers["threefold-age"]) >= 1:
            break

    # Invalid requests are refused immediately. Requests that depend on the current state are not accepted.
    for sent, status in (({**QUERY, "subject": ""}, 422), ({**QUERY, "nonsense": 1}, 422)):
        assert (await env.ask("customer", "POST", "/api/v1/queries", sent, key=key())).status == status
    nothing = f"/api/v1/queries/{uuid.uuid4()}/answers"
    answer = await env.ask("customer", "POST", nothing, {"body": "Hello?"}, key=key())
    assert answer.status == 404, env.output()
    product = {**QUERY, "product_id": str(uuid.uuid4())}
    assert (await env.ask("customer", "POST", "/api/v1/queries", product, key=key())).status == 422
    other = await env.ask("other", "POST", f"/api/v1/queries/{case}/answers", {"body": "mine?"}, key=key())
    assert other.status == 404, "the case of another customer is not found"
    rated = await env.ask("customer", "POST", f"/api/v1/queries/{case}/rating", {"satisfaction": 5}, key=key())
    assert rated.status == 503
    assert int(rated.headers["retry-after"]) >= 1
    changed = await env.ask(
        "employee", "PATCH", f"/api/v1/queries/{case}", {"priority": 1}, headers={"If-Match": '"1"'}
    )
    assert changed.status == 503

    keys, intake_ids = [key(), key()], []
    for n, each in enumerate(keys):
        answer = await env.ask("customer", "POST", "/api/v1/queries", {**QUERY, "subject": f"Away {n}"}, key=each)
        assert answer.status == 202, answer.body
        assert answer.headers["location"] == f"/api/v1/intake/{answer.json()['id']}"
        intake_ids.append(answer.json()["id"])
    again = await env.ask("customer", "POST", "/api/v1/queries", {**QUERY, "subject": "Away 0"}, key=keys[0])
    assert (again.status, again.json()["id"]) == (202, intake_ids[0]), "the same key returns the same intake"
    changed_request = await env.ask("customer", "POST", "/api/v1/queries", {**QUERY, "subject": "Else"}, key=keys[0])
    assert changed_request.status == 422
    answer_request = await env.ask(
        "customer", "POST", f"/api/v1/queries/{case}/answers", {"body": "Still stuck."}, key=key()
    )
    assert answer_request.status == 202, answer_request.body
    without_key = await env.ask("customer", "POST", "/api/v1/queries", {**QUERY, "subject": "Without a key"})
    assert without_key.status == 202, without_key.body

    # Permissions to read an intake.
    assert (await env.ask("customer", "GET", f"/api/v1/intake/{intake_ids[0]}")).json()["state"] == "waiting"
    assert (await env.ask("other", "GET", f"/api/v1/intake/{intake_ids[0]}")).status == 404
    listed = {role: (await env.ask(role, "GET", "/api/v1/intake")).json()["items"] for role in ("other", "employee")}
    assert not any(each["state"] == "waiting" for each in listed["other"])
    assert sum(each["state"] == "waiting" for each in listed["employee"]) == 4

    await env.restore_writes()
    found = [await env.until(each) for each in [*intake_ids, answer_request.json()["id"], without_key.json()["id"]]]
    assert [each["state"] for each in found] == ["applied"] * 4
    rows = await env.sql(
        "SELECT subject, created_by::text FROM crm.queries"
        " WHERE created_at >= (SELECT created_at FROM crm.queries WHERE id = %s) ORDER BY created_at",
        (case,),
    )
    customer_id = env.people["customer"].who["user"]["id"]
    subjects = [QUERY["subject"], "Away 0", "Away 1", "Without a key"]
    assert rows == [(subject, customer_id) for subject in subjects], "filed once, in order, in the name of the customer"
    record = (await env.ask("customer", "GET", found[0]["link"])).json()
    assert record["subject"] == "Away 0"
    history = (await env.ask("employee", "GET", f"{found[0]['link']}/timeline")).json()["items"]
    assert "while the database was away" in history[0]["reason"]
    late = await env.ask("customer", "POST", "/api/v1/queries", {**QUERY, "subject": "Away 0"}, key=keys[0])
    assert (late.status, late.json()["id"]) == (201, record["id"]), "a later repetition returns the response"
    assert late.headers["idempotency-replayed"] == "true"
    assert await env.sql("SELECT count(*) FROM crm.interactions WHERE body = 'Still stuck.'") == [(1,)]
    assert json.loads(env.run("verify-log").stdout.splitlines()[-1])["sound"]
    new = await env.ask("customer", "POST", "/api/v1/queries", QUERY, key=key())
    assert (new.status, new.headers["threefold-site"], new.headers["threefold-timeline"]) == (201, "south", "2")
