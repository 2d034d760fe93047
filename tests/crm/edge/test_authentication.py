"""Authentication of requests by a real server with a real PostgreSQL: admission, refusal and immediate sign-out."""

from __future__ import annotations

import asyncio
import http.client
import json
import socket
from collections.abc import AsyncIterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager

import psycopg
import pytest
import pytest_asyncio

from tests.support.crm.edge_client import Answer, Client
from tests.support.crm.edge_server import PASSWORD, Crm, edge_crm, recorded_proofs, until_admitted
from tests.support.waiting import HANG_S, until
from threefold_crm.edge import running_requests

pytestmark = pytest.mark.asyncio(loop_scope="module")
PAGE = {"Accept": "text/html", "DPoP": None, "Sec-Fetch-Mode": "navigate"}


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def crm() -> AsyncIterator[Crm]:
    async with edge_crm(linger=3600) as running:  # a response that waits for this time-out never comes
        yield running


@pytest_asyncio.fixture(loop_scope="module")
async def admin(crm: Crm) -> Client:
    return await crm.administrator()


async def concurrently(client: Client, times: int, method: str, target: str, **more: object) -> list[Answer]:
    def one(_: int) -> Answer:
        twin = client.twin()
        try:
            return twin.request(method, target, **more)  # type: ignore[arg-type]  # passed on unchanged
        finally:
            twin.close()

    with ThreadPoolExecutor(times) as pool:
        return await asyncio.to_thread(lambda: list(pool.map(one, range(times))))


async def test_request_without_session_or_proof_is_refused(crm: Crm, admin: Client) -> None:
    assert admin.get("/t/me").status == 200
    unknown = crm.client()
    for client, omitted in ((unknown, None), (admin, "DPoP"), (admin, "Authorization")):
        answer = client.get("/t/me", headers={omitted: None} if omitted else {})
        assert answer.status == 401, omitted
        assert answer.headers["www-authenticate"].startswith('DPoP algs="ES256"')
        assert answer.headers["content-type"] == "application/problem+json"
        assert answer.headers["cache-control"] == "no-store"
    assert admin.get("/t/me", headers={"DPoP": None}).code == "proof"
    assert "now" in admin.get("/t/me", headers={"DPoP": None}).json(), (
        "the device needs the server's time to correct its clock"
    )


async def test_stolen_token_is_useless_without_the_device_key(crm: Crm, admin: Client) -> None:
    other_device = crm.client()
    other_device.token = admin.token
    assert other_device.get("/t/me").code == "proof"
    other_device.token, other_device.cookie = None, f"__Host-threefold={admin.token}"
    assert other_device.get("/t/me").status == 401
    admin_by_cookie = admin.twin()
    admin_by_cookie.token, admin_by_cookie.cookie = None, f"__Host-threefold={admin.token}"
    assert admin_by_cookie.get("/t/me").code == "unauthenticated", "a bearer token is not accepted as a cookie"


async def test_proof_is_valid_for_one_request(admin: Client) -> None:
    for method, target in (("GET", "/t/me"), ("POST", "/t/do")):
        proof = admin.headers(method, target)["DPoP"]
        sent = {"what": "once"} if method == "POST" else None
        assert admin.request(method, target, sent, headers={"DPoP": proof}).status < 300
        again = admin.request(method, target, sent, headers={"DPoP": proof})
        assert (again.status, again.code) == (401, "proof")
        assert "used before" in again.json()["detail"]


async def test_one_of_many_concurrent_requests_with_the_same_proof_succeeds(admin: Client) -> None:
    proof = admin.headers("GET", "/t/me")["DPoP"]
    answers = await concurrently(admin, 12, "GET", "/t/me", headers={"DPoP": proof})
    assert sorted(answer.status for answer in answers) == [200] + [401] * 11


async def test_used_proof_is_refused_after_a_restart(crm: Crm, admin: Client) -> None:
    proofs = {method: admin.headers(method, target)["DPoP"] for method, target in (("GET", "/t/me"), ("POST", "/t/do"))}
    assert admin.get("/t/me", headers={"DPoP": proofs["GET"]}).status == 200
    assert admin.post("/t/do", {"what": "once"}, headers={"DPoP": proofs["POST"]}).status == 201
    crm.stop()
    await crm.start()
    assert admin.get("/t/me", headers={"DPoP": proofs["GET"]}).status == 401
    assert admin.post("/t/do", {"what": "once"}, headers={"DPoP": proofs["POST"]}).status == 401
    assert admin.get("/t/me").status == 200


async def test_proof_for_another_request_is_refused(crm: Crm, admin: Client) -> None:
    for method, address in (("POST", "/t/me"), ("GET", "/t/mee"), ("GET", "//t/me")):
        proof = admin.key.proof(method, crm.origin + address, token=admin.token)
        assert admin.get("/t/me", headers={"DPoP": proof}).code == "proof"
    two = admin.headers("GET", "/t/me")["DPoP"] + ", " + admin.headers("GET", "/t/me")["DPoP"]
    assert admin.get("/t/me", headers={"DPoP": two}).code == "proof"
    assert admin.get("/t/me?x=1&y=%20").status == 200, "a proof does not cover the query string"


async def test_browser_navigation_without_proof_gets_a_page_without_data(crm: Crm, admin: Client) -> None:
    browser = admin.twin()
    browser.token, browser.cookie = None, "__Host-threefold=whatever"
    shell = browser.get("/t/me", headers=PAGE)
    assert (shell.status, shell.body) == (200, b"<p>shell")
    assert shell.headers["cache-control"] == "no-store"
    browser.cookie = ""
    cross_site = browser.get("/t/me", headers={**PAGE, "Sec-Fetch-Site": "cross-site"})
    assert cross_site.body == b"<p>shell"
    signed_out = browser.get("/t/me?x=1", headers={**PAGE, "Sec-Fetch-Site": "none"})
    assert (signed_out.status, signed_out.headers["location"]) == (303, "/signin?to=%2Ft%2Fme%3Fx%3D1")
    browser.cookie = "__Host-threefold=ended"
    ended = browser.get("/t/me", headers={"Accept": "text/html"})
    assert ended.status == 303
    assert "Max-Age=0" in ended.headers["set-cookie"]
    fragment = browser.get("/t/me", headers={"HX-Request": "true", "Accept": "text/html"})
    assert (fragment.status, fragment.headers["hx-redirect"]) == (401, "/signin")


async def test_unknown_host_header_is_refused_or_redirected(crm: Crm, admin: Client) -> None:
    redirect = admin.get("/t/me?x=1", headers={"Host": f"127.0.0.1:{crm.port}"})
    assert (redirect.status, redirect.headers["location"]) == (307, f"{crm.origin}/t/me?x=1")
    assert admin.post("/t/do", {"what": "x"}, headers={"Host": "evil.example"}).status == 421
    assert admin.get("/healthz", headers={"Host": "10.0.0.1"}).status == 200


@pytest.mark.parametrize("headers", [{"Origin": "https://evil.example"}, {"Sec-Fetch-Site": "cross-site"}])
async def test_cross_site_change_is_refused(admin: Client, headers: dict[str, str]) -> None:
    assert admin.post("/t/do", {"what": "x"}, headers=headers).code == "forbidden"
    assert admin.post("/connect/signin", {}, headers=headers).code == "forbidden"


async def test_public_pages_need_no_session_and_all_responses_have_security_headers(crm: Crm) -> None:
    unknown = crm.client()
    for target, status in (("/healthz", 200), ("/readyz", 200), ("/join", 200), ("/nothing", 401), ("/static/no", 404)):
        answer = unknown.get(target, headers={"DPoP": None})
        assert answer.status == status, target
        assert "frame-ancestors 'none'" in answer.headers["content-security-policy"]
        assert answer.headers["x-content-type-options"] == "nosniff"


async def test_errors_are_problem_documents(admin: Client) -> None:
    assert admin.get("/nothing").code == "not-found"
    assert (admin.get("/t/do").status, admin.get("/t/do").headers["allow"]) == (405, "POST")
    wrong = admin.post("/connect/password", {"new": 5, "more": 1})
    assert wrong.code == "invalid"
    assert set(wrong.json()["fields"]) == {"new", "more"}
    assert admin.post("/connect/password", b"{", headers={"Content-Type": "application/json"}).code == "invalid"
    crash = admin.post("/t/do", {"what": "x", "fail": "crash"})
    assert (crash.status, crash.code) == (500, "internal")
    assert len(crash.json()["incident"]) == 12
    assert b"mistake" not in crash.body
    assert admin.post("/t/do", {"what": "nul \0"}).code == "invalid"


async def test_too_large_requests_are_refused(admin: Client) -> None:
    assert admin.post("/t/do", {"what": "x" * 2**20}).status == 413
    assert admin.post("/connect/password", {"new": "x" * 70_000}).status == 413
    assert admin.get("/t/me", headers={"X-Long": "x" * 17_000}).status == 413
    assert admin.get("/t/me", headers={"DPoP": "x" * 3000}).code == "proof"


@asynccontextmanager
async def slow_requests_held(crm: Crm) -> AsyncIterator[None]:
    async with await psycopg.AsyncConnection.connect(crm.cluster.dsn()) as holder:
        await holder.execute("SELECT pg_advisory_xact_lock(1)")
        yield


async def test_read_is_retried_once_after_a_lost_connection(crm: Crm, admin: Client) -> None:
    """The primary may fail during a request. A read-only request does not report that to the user."""

    async def kill_the_query() -> None:
        await crm.cluster.until_waiting("advisory")
        kill = "SELECT pg_terminate_backend(pid, 600000) FROM pg_stat_activity WHERE wait_event = 'advisory'"
        await crm.cluster.sql(kill)

    async with slow_requests_held(crm):
        request = asyncio.create_task(asyncio.to_thread(admin.get, "/t/slow"))
        await kill_the_query()
    assert (await request).status == 200
    async with slow_requests_held(crm):
        request = asyncio.create_task(asyncio.to_thread(admin.get, "/t/slow"))
        await kill_the_query()
        await kill_the_query()
    answer = await request
    assert (answer.status, answer.headers["retry-after"] != "") == (503, True), "one retry only"


async def test_chunked_body_has_the_same_size_limit(crm: Crm, admin: Client) -> None:
    connection = http.client.HTTPConnection("localhost", crm.port, timeout=10)
    headers = {**admin.headers("POST", "/t/do"), "Content-Type": "application/json"}
    connection.request("POST", "/t/do", (b"x" * 65536 for _ in range(17)), headers, encode_chunked=True)
    assert connection.getresponse().status == 413
    connection.close()


@pytest.mark.parametrize("announced", [True, False])
async def test_too_large_upload_gets_a_response_instead_of_a_reset(crm: Crm, admin: Client, announced: bool) -> None:
    """A connection reset during the upload would discard the response, and a page would show "no connection"."""
    connection = http.client.HTTPConnection("localhost", crm.port, timeout=HANG_S)
    headers = {**admin.headers("POST", "/t/do"), "Content-Type": "application/json"}
    pieces = (b"x" * 65536 for _ in range(16 * 20))
    if announced:
        headers["Content-Length"] = str(20 * 2**20)
    connection.request("POST", "/t/do", pieces, headers, encode_chunked=not announced)
    answer = connection.getresponse()
    assert answer.status == 413
    assert json.loads(answer.read())["hint"]
    connection.close()


async def test_session_row_locked_by_a_sign_out_does_not_delay_requests(crm: Crm, admin: Client) -> None:
    """A sign-out locks the row until its commit is on two stores, and all authentication shares one connection."""
    session = admin.who["session"]["id"]
    await crm.cluster.sql("UPDATE edge.sessions SET seen_at = now() - interval '1 hour' WHERE id = %s", (session,))
    async with await psycopg.AsyncConnection.connect(crm.cluster.dsn()) as ending:
        for table, id_ in (("sessions", session), ("devices", admin.who["device"]["id"])):
            await ending.execute(f"UPDATE edge.{table} SET seen_at = seen_at WHERE id = %s".encode(), (id_,))
        logged = crm.cluster.server.log_file.stat().st_size
        for _ in range(3):
            assert (await asyncio.to_thread(admin.get, "/t/me")).status == 200
        assert b"canceling statement" not in crm.cluster.server.log_file.read_bytes()[logged:], "an update waited"
        await ending.rollback()
    assert (await asyncio.to_thread(admin.get, "/t/me")).status == 200
    seen = "SELECT FROM edge.sessions WHERE id = %s AND seen_at > now() - interval '1 minute'"
    await until(lambda: crm.cluster.sql(seen, (session,)), "update of the session's last request")


async def test_revoked_device_is_refused_from_the_next_request(crm: Crm, admin: Client) -> None:
    employee = crm.employee(admin, "Rea")
    assert employee.get("/t/me").status == 200
    device = employee.who["device"]["id"]
    user = employee.who["user"]["id"]
    assert admin.post(f"/connect/people/{user}/devices/{device}/revoke").status == 200
    assert employee.get("/t/me").code == "unauthenticated"
    assert employee.post("/t/do", {"what": "x"}).status == 401
    assert employee.sign_in("rea@example.com", "correct horse battery").code == "unknown-device"


@pytest.mark.parametrize(
    "statement",
    [
        "UPDATE crm.users SET active = false, version = version + 1 WHERE id = %s",
        "UPDATE crm.users SET deleted_at = now(), version = version + 1 WHERE id = %s",
        "UPDATE edge.sessions SET idle_until = now() WHERE user_id = %s",
        "UPDATE edge.sessions SET expires_at = now() WHERE user_id = %s",
    ],
)
async def test_session_ends_when_it_expires_or_its_user_is_deactivated(crm: Crm, admin: Client, statement: str) -> None:
    name = f"U{abs(hash(statement))}"
    user = crm.employee(admin, name)
    assert user.get("/t/me").status == 200
    await crm.cluster.sql(statement, (user.who["user"]["id"],))
    assert user.get("/t/me").code == "unauthenticated"


async def test_changed_role_applies_to_the_next_request(crm: Crm, admin: Client) -> None:
    user = crm.employee(admin, "Rolf", role="administrator")
    assert user.get("/connect/people").status == 200
    await crm.cluster.sql(
        "UPDATE crm.users SET role = 'employee', version = version + 1 WHERE id = %s", (user.who["user"]["id"],)
    )
    assert user.get("/connect/people").code == "forbidden"


@pytest.mark.parametrize("kind", ["text/event-stream", "text/csv"])
async def test_running_response_ends_when_its_device_is_revoked(crm: Crm, admin: Client, kind: str) -> None:
    user = crm.employee(admin, f"Stream{kind[-3:]}")
    response = user.stream(f"/t/stream?kind={kind}")
    assert response.readline() == b"data: first\n"
    # Written directly to the database, as another server process would do: this server is not notified.
    await crm.cluster.sql("UPDATE edge.devices SET revoked_at = now() WHERE user_id = %s", (user.who["user"]["id"],))
    if kind == "text/event-stream":
        rest = await asyncio.to_thread(response.read)
        assert rest.endswith(b"event: signed-out\ndata: {}\n\n")
    else:
        with pytest.raises(http.client.IncompleteRead):
            await asyncio.to_thread(response.read)


async def test_waiting_request_ends_when_its_device_is_revoked(crm: Crm, admin: Client) -> None:
    user = crm.employee(admin, "Waits")
    before = await recorded_proofs(crm.cluster)
    waiting = asyncio.create_task(asyncio.to_thread(user.get, "/t/wait"))
    await until_admitted(crm.cluster, before)
    await crm.cluster.sql("UPDATE edge.devices SET revoked_at = now() WHERE user_id = %s", (user.who["user"]["id"],))
    answer = await waiting
    assert (answer.status, answer.code) == (401, "unauthenticated")


async def test_changed_role_ends_running_responses(crm: Crm, admin: Client) -> None:
    user = crm.employee(admin, "Ruth", role="administrator")
    response = user.stream("/t/stream")
    assert response.readline() == b"data: first\n"
    await crm.cluster.sql(
        "UPDATE crm.users SET role = 'employee', version = version + 1 WHERE id = %s", (user.who["user"]["id"],)
    )
    rest = await asyncio.to_thread(response.read)
    assert b"signed-out" not in rest, "the session continues: the page reconnects with the new role"
    assert user.get("/t/me").json()["role"] == "employee"


async def test_concurrent_requests_of_one_user_are_limited(crm: Crm, admin: Client) -> None:
    busy, other = crm.employee(admin, "Many"), crm.employee(admin, "Other")
    running = [busy.stream("/t/stream") for _ in range(running_requests.MAX_PER_USER)]
    assert {response.status for response in running} == {200}
    again = busy.twin()
    assert again.sign_in("many@example.com", PASSWORD).status == 200, "the limit includes the user's other sessions"
    assert again.get("/t/me").code == "too-many"
    assert other.get("/t/me").status == 200
    for response in running:
        response.close()
    await until(lambda: again.get("/t/me").status == 200, "free place")


async def test_one_customer_cannot_use_all_database_connections(crm: Crm, admin: Client) -> None:
    (contact_id,) = (await crm.cluster.sql("SELECT gen_random_uuid()"))[0]
    await crm.cluster.sql(
        "INSERT INTO crm.contacts (id, full_name, email) VALUES (%s, 'Cora', 'c@x.example')", (contact_id,)
    )
    customer = crm.client()
    assert customer.enrol(crm.invite(admin, contact_id=str(contact_id)), "a phone", password=PASSWORD).status == 201
    before = await recorded_proofs(crm.cluster)
    with ThreadPoolExecutor(30) as pool:
        async with slow_requests_held(crm):
            requests = [pool.submit(customer.twin().get, "/t/slow") for _ in range(30)]
            await until_admitted(crm.cluster, before, 30)
            await crm.cluster.until_waiting("advisory")
            assert (await asyncio.to_thread(admin.get, "/t/me")).status == 200, "another user gets a connection"
        assert {answer.result().status for answer in requests} <= {200, 429}


async def test_sign_out_does_not_end_the_streams_of_others(crm: Crm, admin: Client) -> None:
    remaining, leaving = crm.employee(admin, "Stays"), crm.employee(admin, "Goes")
    open_stream, ended_stream = remaining.stream("/t/stream"), leaving.stream("/t/stream")
    assert open_stream.readline() == ended_stream.readline() == b"data: first\n"
    assert leaving.post("/connect/signout").status == 204
    assert b"signed-out" in await asyncio.to_thread(ended_stream.read)
    open_stream.fp.raw._sock.settimeout(1.0)  # type: ignore[union-attr]  # the socket under the response
    with pytest.raises((TimeoutError, socket.timeout)):
        open_stream.readline(), open_stream.readline()
    open_stream.close()


async def test_rate_limits(crm: Crm, admin: Client) -> None:
    await _check_rate_limits(crm, admin)


async def _check_rate_limits(crm: Crm, admin: Client) -> None:
    crm.stop()
    crm.settings = json.dumps({"session": 3, "begin": 2, "failures": 2})
    await crm.start()
    try:
        answers = [admin.get("/t/me") for _ in range(6)]
        assert [answer.status for answer in answers].count(429) >= 2
        limited = next(answer for answer in answers if answer.status == 429)
        assert limited.code == "too-many"
        assert int(limited.headers["retry-after"]) >= 1
        lookups = [crm.client().post("/connect/invitation", {"token": "x"}).status for _ in range(4)]
        assert lookups[:2] == [404, 404]
        assert 429 in lookups
        guesses = [crm.client().get("/t/me").status for _ in range(4)]
        assert 429 in guesses
    finally:
        crm.stop()
        crm.settings = "{}"
        await crm.start()
