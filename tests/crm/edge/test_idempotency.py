"""Idempotency keys: a repeated request changes the data once, and "saved" is reported only for a confirmed commit."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from concurrent.futures import ThreadPoolExecutor
from uuid import uuid4

import psycopg
import pytest
import pytest_asyncio

from tests.support.crm.edge_client import Answer, Client
from tests.support.crm.edge_server import Crm, edge_crm
from tests.support.waiting import HANG_S, until

pytestmark = pytest.mark.asyncio(loop_scope="module")


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def crm() -> AsyncIterator[Crm]:
    async with edge_crm() as running:
        yield running


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def admin(crm: Crm) -> Client:
    return await crm.administrator()


async def change_count(crm: Crm, change_name: str) -> int:
    return int((await crm.cluster.sql("SELECT count(*) FROM public.done WHERE what = %s", (change_name,)))[0][0])


def post(client: Client, change_name: str, key: str, **more: object) -> Answer:
    twin = client.twin()
    try:
        return twin.post("/t/do", {"what": change_name, **more}, key=key)
    finally:
        twin.close()


async def test_repeated_request_returns_the_first_response(crm: Crm, admin: Client) -> None:
    change_name, key = uuid4().hex, uuid4().hex
    first, second = post(admin, change_name, key), post(admin, change_name, key)
    assert first.status == second.status == 201
    assert first.body == second.body
    assert second.headers["etag"] == '"1"'
    assert "idempotency-replayed" not in first.headers
    assert second.headers["idempotency-replayed"] == "true"
    assert await change_count(crm, change_name) == 1


async def test_fifty_concurrent_requests_with_one_key_make_one_change(crm: Crm, admin: Client) -> None:
    change_name, key = uuid4().hex, uuid4().hex
    with ThreadPoolExecutor(50) as pool:
        answers = await asyncio.to_thread(
            lambda: list(pool.map(lambda _: post(admin, change_name, key, slow=0.2), range(50)))
        )
    assert await change_count(crm, change_name) == 1
    assert {answer.status for answer in answers} == {201, 409}
    fresh = [a for a in answers if a.status == 201 and "idempotency-replayed" not in a.headers]
    assert len(fresh) == 1
    assert len({answer.body for answer in answers if answer.status == 201}) == 1


async def test_requests_without_a_key_each_make_a_change(crm: Crm, admin: Client) -> None:
    change_name = uuid4().hex
    assert [post(admin, change_name, "").status for _ in range(2)] == [201, 201]
    assert await change_count(crm, change_name) == 2


async def test_repeated_request_gets_a_conflict_while_the_first_is_running(crm: Crm, admin: Client) -> None:
    change_name, key = uuid4().hex, uuid4().hex
    async with await psycopg.AsyncConnection.connect(crm.cluster.dsn()) as blocker:
        await blocker.execute("LOCK TABLE public.done")
        first = asyncio.create_task(asyncio.to_thread(post, admin, change_name, key))
        await crm.cluster.until_waiting("relation")
        second = await asyncio.to_thread(post, admin, change_name, key)
        assert (second.status, second.code) == (409, "conflict")
        assert not first.done(), "the conflict is reported without waiting for the first request"
    assert (await first).status == 201
    assert post(admin, change_name, key).headers["idempotency-replayed"] == "true"


async def test_key_is_refused_for_a_different_request(crm: Crm, admin: Client) -> None:
    change_name, key = uuid4().hex, uuid4().hex
    assert post(admin, change_name, key).status == 201
    other = post(admin, change_name + "!", key)
    assert (other.status, other.code) == (422, "invalid")
    assert admin.post("/t/do?x=1", {"what": change_name}, key=key).status == 422
    assert await change_count(crm, change_name) == 1
    assert await change_count(crm, change_name + "!") == 0


async def test_key_is_valid_for_one_user(crm: Crm, admin: Client) -> None:
    change_name, key = uuid4().hex, uuid4().hex
    employee = crm.employee(admin)
    assert post(admin, change_name, key).status == post(employee, change_name, key).status == 201
    assert await change_count(crm, change_name) == 2


@pytest.mark.parametrize("fail", ["raise", "answer", "crash"])
async def test_failed_request_changes_nothing_and_can_be_repeated(crm: Crm, admin: Client, fail: str) -> None:
    change_name, key = uuid4().hex, uuid4().hex
    assert post(admin, change_name, key, fail=fail).status >= 400
    assert post(admin, change_name, "", fail=fail).status >= 400
    assert await change_count(crm, change_name) == 0
    assert post(admin, change_name, key).status == 201, "the key was not used up by a failure"


@pytest.mark.parametrize("key", ["x" * 256, "two words", "\u00e4"])
async def test_invalid_key_is_refused(crm: Crm, admin: Client, key: str) -> None:
    answer = post(admin, "x", key)
    assert (answer.status, set(answer.json()["fields"])) == (422, {"Idempotency-Key"})


async def test_responses_are_replayed_after_a_restart(crm: Crm, admin: Client) -> None:
    change_name, key = uuid4().hex, uuid4().hex
    first = post(admin, change_name, key)
    crm.stop()
    await crm.start()
    again = post(admin, change_name, key)
    assert (again.body, again.headers["idempotency-replayed"]) == (first.body, "true")
    assert await change_count(crm, change_name) == 1


async def test_cancelled_wait_for_the_synchronous_standby_is_not_reported_as_saved(crm: Crm, admin: Client) -> None:
    """No standby answers, so COMMIT waits until its backend ends. The row is visible, but on one store only."""
    change_name, key = uuid4().hex, uuid4().hex
    await crm.cluster.set(synchronous_standby_names="nobody")
    try:
        first = asyncio.create_task(asyncio.to_thread(post, admin, change_name, key))
        await _waiting(crm)
        during_wait = await asyncio.to_thread(post, admin, change_name, key)
        assert during_wait.code == "conflict"
        await crm.cluster.sql(_KILL)
        assert ((await first).status, (await first).code) == (503, "not-saved")
        assert "retry-after" in (await first).headers
        assert await change_count(crm, change_name) == 1, "the row is visible on the primary, but not on a second store"
        replay = asyncio.create_task(asyncio.to_thread(post, admin, change_name, key))
        await _waiting(crm)
        assert not replay.done(), "a replay waits until the change that it reports is confirmed"
        await crm.cluster.sql(_KILL)
        assert (await replay).status == 503
    finally:
        await crm.cluster.set(synchronous_standby_names="")
    confirmed = await asyncio.to_thread(post, admin, change_name, key)
    assert (confirmed.status, confirmed.headers["idempotency-replayed"]) == (201, "true")
    assert await change_count(crm, change_name) == 1


_WAITING = "FROM pg_stat_activity WHERE wait_event = 'SyncRep'"
_KILL = f"SELECT pg_terminate_backend(pid) {_WAITING}"


async def _waiting(crm: Crm) -> None:
    await until(lambda: crm.cluster.sql(f"SELECT {_WAITING}"), "commit that waits for a standby")


async def test_server_recovers_after_the_database_was_stopped(crm: Crm, admin: Client) -> None:
    change_name, key = uuid4().hex, uuid4().hex
    running_request = asyncio.create_task(asyncio.to_thread(post, admin, change_name, key, slow=HANG_S))
    await crm.cluster.until_waiting("PgSleep")
    await crm.cluster.server.stop("immediate")
    assert (await running_request).status == 503
    for answer in [await asyncio.to_thread(admin.get, "/t/me"), await asyncio.to_thread(post, admin, change_name, key)]:
        assert (answer.status, answer.code) == (503, "unavailable")
        assert "retry-after" in answer.headers
    assert admin.get("/healthz").status == 200
    assert admin.get("/readyz").status == 503
    await crm.cluster.server.start()
    await until(lambda: post(admin, change_name, key).status == 201, "saved change")
    assert await change_count(crm, change_name) == 1


async def test_old_responses_and_expired_proofs_are_deleted(crm: Crm, admin: Client) -> None:
    from threefold.kernel.clock import SystemClock
    from threefold_crm.edge.edge_components import Edge
    from threefold_crm.edge.headers import origin_of
    from threefold_crm.sql.crm_database import Database

    change_name, old, new = uuid4().hex, uuid4().hex, uuid4().hex
    post(admin, change_name, old), post(admin, change_name, new)
    await crm.cluster.sql("UPDATE edge.replies SET created_at = now() - interval '15 days' WHERE key = %s", (old,))
    await crm.cluster.sql("UPDATE edge.proofs SET forget_at = now() - interval '1 s'")
    assert admin.get("/t/me").status == 200
    origin = origin_of(crm.origin)
    assert origin is not None
    async with Database(crm.cluster.dsn(), SystemClock()) as database:
        await Edge(database, SystemClock(), origin).prune()
    remaining = await crm.cluster.sql("SELECT key FROM edge.replies WHERE key = ANY(%s)", ([old, new],))
    assert remaining == [(new,)]
    assert (await crm.cluster.sql("SELECT count(*) FROM edge.proofs"))[0][0] == 1
