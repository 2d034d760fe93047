"""Invitations, passkeys and passwords; what each role may do with other users; and the audit log."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any
from urllib.parse import urlencode
from uuid import UUID, uuid4

import psutil
import psycopg
import pytest
import pytest_asyncio

from tests.support.crm.edge_client import Authenticator, Client
from tests.support.crm.edge_server import PASSWORD, Crm, edge_crm
from tests.support.waiting import Polls
from threefold.kernel.clock import SystemClock
from threefold.kernel.errors import Refused
from threefold_crm.edge import invitations
from threefold_crm.edge.audit import AuditBuffer
from threefold_crm.edge.edge_erasure import erase_from_edge
from threefold_crm.erasing import erasure
from threefold_crm.erasing.erasure_ledger import ErasureLedger
from threefold_crm.model.permissions import SYSTEM
from threefold_crm.sql.crm_database import Database

pytestmark = pytest.mark.asyncio(loop_scope="module")


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def crm() -> AsyncIterator[Crm]:
    async with edge_crm() as running:
        yield running


@pytest_asyncio.fixture(loop_scope="module")
async def crm_with_real_hash() -> AsyncIterator[Crm]:
    async with edge_crm(real_password_hash=True) as running:
        yield running


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def admin(crm: Crm) -> Client:
    return await crm.administrator()


@pytest_asyncio.fixture(loop_scope="module")
async def employee(crm: Crm, admin: Client) -> Client:
    return crm.employee(admin, f"Emil{uuid4().hex[:8]}")


async def contact(crm: Crm) -> str:
    rows = await crm.cluster.sql(
        "INSERT INTO crm.contacts (id, full_name, email) VALUES (gen_random_uuid(), 'Cora', %s) RETURNING id",
        (f"{uuid4().hex}@customer.example",),
    )
    return str(rows[0][0])


def with_passkey(crm: Crm, token: str) -> tuple[Client, Authenticator]:
    client, authenticator = crm.client(), Authenticator(crm.origin)
    options = client.post("/connect/enrol/options", {"token": token})
    assert options.status == 200, options.body
    answer = client.enrol(token, "A phone", registration=authenticator.create(options.json()))
    assert answer.status == 201, answer.body
    return client, authenticator


def sign_in(client: Client, authenticator: Authenticator, **changed: Any) -> Any:
    options = client.post("/connect/signin/options").json()
    return client.post("/connect/signin", {"assertion": authenticator.get(options, **changed), "bearer": True})


async def test_first_administrator_can_be_invited_once(crm: Crm, admin: Client) -> None:
    async with Database(crm.cluster.dsn(), SystemClock()) as database:
        with pytest.raises(Refused, match="already"):
            await invitations.first_administrator(database, name="Eve", email="eve@example.com")
        assert await invitations.first_administrator(database, name="Ada", email="ADA@example.com", again=True)
    people = admin.get("/connect/people").json()["people"]
    assert [p["email"] for p in people if p["role"] == "administrator"] == ["ada@example.com"]


async def test_invitation_shows_its_recipient_and_has_its_secret_in_the_url_fragment(crm: Crm, admin: Client) -> None:
    invited = admin.post("/connect/invitations", {"full_name": "Nia", "email": "nia@example.com", "role": "employee"})
    url = invited.json()["url"]
    assert url.startswith(f"{crm.origin}/join#")
    token = url.partition("#")[2]
    details = crm.client().post("/connect/invitation", {"token": token}, headers={"DPoP": None}).json()
    assert (details["name"], details["role"], details["methods"]) == ("Nia", "employee", [])
    stored = await crm.cluster.sql("SELECT row_to_json(i)::text FROM edge.invitations i")
    assert not any(token in row[0] for row in stored)
    assert token not in str(admin.get("/connect/invitations").json())


async def test_invitation_can_be_used_once_by_concurrent_clients(crm: Crm, admin: Client) -> None:
    token = crm.invite(admin, full_name="Many", email="many@example.com", role="employee")
    clients = [crm.client() for _ in range(6)]
    with ThreadPoolExecutor(6) as pool:
        answers = await asyncio.to_thread(
            lambda: list(pool.map(lambda c: c.enrol(token, "x", password=PASSWORD), clients))
        )
    assert sorted(answer.status for answer in answers) == [201] + [410] * 5
    user = next(a.json()["user"]["id"] for a in answers if a.status == 201)
    assert len(admin.get(f"/connect/people/{user}/devices").json()["devices"]) == 1
    assert crm.client().post("/connect/invitation", {"token": token}).code == "gone"


@pytest.mark.parametrize("cause", ["expired", "withdrawn", "inactive", "another role"])
async def test_expired_or_withdrawn_invitation_is_refused(crm: Crm, admin: Client, cause: str) -> None:
    invited = admin.post(
        "/connect/invitations", {"full_name": "Late", "email": f"{uuid4().hex}@example.com", "role": "employee"}
    ).json()
    token = invited["url"].partition("#")[2]
    user = invited["user"]["id"]
    if cause == "withdrawn":
        assert admin.post(f"/connect/invitations/{invited['id']}/withdraw").json()["state"] == "withdrawn"
    changes = {
        "expired": ("UPDATE edge.invitations SET expires_at = now() WHERE id = %s", invited["id"]),
        "inactive": ("UPDATE crm.users SET active = false, version = version + 1 WHERE id = %s", user),
        "another role": ("UPDATE crm.users SET role = 'administrator', version = version + 1 WHERE id = %s", user),
    }
    if cause in changes:
        statement, id_ = changes[cause]
        await crm.cluster.sql(statement, (id_,))
    client = crm.client()
    assert client.post("/connect/invitation", {"token": token}).code == "gone"
    assert client.post("/connect/enrol/options", {"token": token}).code == "gone"
    refused = client.enrol(token, "x", password=PASSWORD)
    assert (refused.status, refused.code) == (410, "gone")
    assert refused.json()["hint"]
    assert (await crm.cluster.sql("SELECT count(*) FROM edge.devices WHERE user_id = %s", (user,)))[0][0] == 0
    assert (await crm.cluster.sql("SELECT count(*) FROM edge.passwords WHERE user_id = %s", (user,)))[0][0] == 0


async def test_invalid_enrolment_names_the_field_and_does_not_use_up_the_invitation(crm: Crm, admin: Client) -> None:
    token = crm.invite(admin, full_name="Wrong", email="wrong@example.com", role="employee")
    client = crm.client()
    for sent, field in (
        ({"device": "x"}, "registration"),
        ({"device": "x", "password": "short"}, "password"),
        ({"device": "x", "password": "a" * 20}, "password"),
        ({"device": "  ", "password": PASSWORD}, "device"),
        ({"device": "x" * 100, "password": PASSWORD}, "device"),
        ({"device": "x", "registration": {"id": "x"}}, "registration"),
        ({"device": "x", "registration": {"response": {"clientDataJSON": "!"}}}, "registration"),
    ):
        answer = client.post("/connect/enrol", {"token": token, **sent})
        assert (answer.status, set(answer.json()["fields"])) == (422, {field}), sent
    assert client.post("/connect/invitation", {"token": "unknown"}).code == "not-found"
    assert client.post("/connect/enrol", {"token": token, "device": "x"}, headers={"DPoP": None}).code == "proof"
    assert client.enrol(token, "x", password=PASSWORD).status == 201
    again = crm.invite(admin, user_id=client.who["user"]["id"])
    assert client.enrol(again, "x").code == "conflict", "the device key is already enrolled"


async def test_browser_session_is_in_an_http_only_cookie(crm: Crm, admin: Client) -> None:
    token = crm.invite(admin, full_name="Bro", email="bro@example.com", role="employee")
    client = crm.client()
    answer = client.enrol(token, "Browser", password=PASSWORD, bearer=False)
    assert "token" not in answer.json()
    cookie = answer.headers["set-cookie"]
    assert cookie.startswith("__Host-threefold=")
    assert {"Secure", "HttpOnly", "SameSite=Strict", "Path=/"} <= set(cookie.split("; "))
    assert client.get("/connect/me").json()["user"]["name"] == "Bro"
    signed_out = client.post("/connect/signout")
    assert (signed_out.status, "Max-Age=0" in signed_out.headers["set-cookie"]) == (204, True)
    assert client.get("/connect/me").status == 401


async def test_sign_in_requires_a_valid_passkey_assertion(crm: Crm, admin: Client) -> None:
    client, authenticator = with_passkey(
        crm, crm.invite(admin, full_name="Pia", email="pia@example.com", role="employee")
    )
    answer = sign_in(client, authenticator)
    assert (answer.status, answer.json()["user"]["name"]) == (200, "Pia")
    for changed in ({"origin": "https://evil.example"}, {"type": "webauthn.create"}, {"challenge": "AAAA"}):
        assert sign_in(client, authenticator, **changed).code == "credentials", changed
    options = client.post("/connect/signin/options").json()
    assertion = authenticator.get(options)
    assert client.post("/connect/signin", {"assertion": assertion}).status == 200
    for again in (assertion, authenticator.get(options)):
        assert client.post("/connect/signin", {"assertion": again}).code == "credentials", "a challenge is valid once"
    authenticator.count = 0
    assert sign_in(client, authenticator).code == "credentials", "a lower counter reveals a copy"
    authenticator.count = 50
    other = Authenticator(crm.origin)
    other.user = authenticator.user
    assert sign_in(client, other).code == "credentials"
    assert sign_in(client, authenticator).status == 200
    for invalid in ({}, {"rawId": 5}, {"rawId": "AA", "response": {}}, {"rawId": "AA", "response": None}):
        assert client.post("/connect/signin", {"assertion": invalid}).code == "credentials"
    await crm.cluster.sql("UPDATE edge.challenges SET expires_at = now()")
    options = client.post("/connect/signin/options").json()
    await crm.cluster.sql("UPDATE edge.challenges SET expires_at = now()")
    assert client.post("/connect/signin", {"assertion": authenticator.get(options)}).code == "credentials"


async def test_passkey_without_user_verification_is_refused(crm: Crm, admin: Client) -> None:
    token = crm.invite(admin, full_name="Uma", email="uma@example.com", role="employee")
    client, unverified = crm.client(), Authenticator(crm.origin, verifies=False)
    options = client.post("/connect/enrol/options", {"token": token}).json()
    assert options["authenticatorSelection"]["userVerification"] == "required"
    assert options["authenticatorSelection"]["residentKey"] == "required"
    assert client.enrol(token, "x", registration=unverified.create(options)).status == 422
    authenticator = Authenticator(crm.origin)
    options = client.post("/connect/enrol/options", {"token": token}).json()
    assert client.enrol(token, "x", registration=authenticator.create(options)).status == 201
    authenticator.verifies = False
    assert sign_in(client, authenticator).code == "credentials"


async def test_challenge_is_valid_for_the_device_that_requested_it(crm: Crm, admin: Client) -> None:
    first, first_passkey = with_passkey(crm, crm.invite(admin, full_name="P", email="p@example.com", role="employee"))
    other, other_passkey = with_passkey(crm, crm.invite(admin, full_name="O", email="o@example.com", role="employee"))
    options = first.post("/connect/signin/options").json()
    assert other.post("/connect/signin", {"assertion": first_passkey.get(options)}).code == "credentials"
    assert sign_in(other, first_passkey).code == "credentials", "another user's passkey on this device"
    assert sign_in(other, other_passkey).status == 200
    assert sign_in(first, first_passkey).status == 200
    first.token = sign_in(first, first_passkey).json()["token"]
    second = crm.client()
    link = first.post("/connect/devices/invitation").json()["url"]
    assert second.enrol(link.partition("#")[2], "Another of hers").status == 201
    options = first.post("/connect/signin/options").json()
    moved = second.post("/connect/signin", {"assertion": first_passkey.get(options)})
    assert moved.code == "credentials", "the challenge was issued to another device"
    assert sign_in(second, first_passkey).status == 200
    unknown = crm.client()
    assert unknown.post("/connect/signin/options").code == "unknown-device"
    assert unknown.sign_in("p@example.com", PASSWORD).code == "unknown-device"


async def test_passkeys_can_be_added_and_removed_except_the_last_one(crm: Crm, admin: Client) -> None:
    client, _ = with_passkey(crm, crm.invite(admin, full_name="Two", email="two@example.com", role="employee"))
    first = client.get("/connect/passkeys").json()["passkeys"][0]["id"]
    assert client.post(f"/connect/passkeys/{first}/remove").code == "conflict"
    second = Authenticator(crm.origin)
    options = client.post("/connect/passkeys/options").json()
    assert [held["id"] for held in options["excludeCredentials"]] == [first]
    added = client.post("/connect/passkeys", {"name": "Key ring", "registration": second.create(options)})
    assert added.status == 201
    assert client.post(f"/connect/passkeys/{first}/remove").status == 204
    assert [key["name"] for key in client.get("/connect/passkeys").json()["passkeys"]] == ["Key ring"]
    assert client.post("/connect/passkeys/nothing/remove").code == "not-found"
    assert sign_in(client, second).status == 200


async def test_wrong_passwords_are_delayed_and_reveal_nothing(crm_with_real_hash: Crm) -> None:
    crm = crm_with_real_hash
    employee = crm.employee(await crm.administrator())
    email = employee.who["user"]["email"]
    work, server = {}, psutil.Process(crm.process.pid)
    for address in (email, f"{uuid4().hex}@example.com"):
        before = sum(server.cpu_times()[:2])
        answers = [employee.twin().sign_in(address, "wrong wrong wrong") for _ in range(3)]
        work[address] = sum(server.cpu_times()[:2]) - before
        assert [a.code for a in answers] == ["credentials"] * 3
        assert len({a.body for a in answers}) == 1
        assert [employee.twin().sign_in(address, "wrong wrong wrong").code for _ in range(2)] == [
            "credentials",
            "too-many",
        ]
    assert max(work.values()) < 4 * min(work.values()), "the response time reveals which users exist"
    await crm.cluster.sql("UPDATE edge.attempts SET wait_until = now() + interval '1 minute'")
    limited = employee.twin().sign_in(email, PASSWORD)
    assert limited.status == 429, "the correct password has to wait as well"
    assert int(limited.headers["retry-after"]) >= 1
    await crm.cluster.sql("UPDATE edge.attempts SET wait_until = now()")
    assert employee.sign_in(email.upper(), PASSWORD).status == 200
    assert (await crm.cluster.sql("SELECT count(*) FROM edge.attempts"))[0][0] == 1, (
        "the other address is still counted"
    )


async def test_failed_sign_ins_do_not_lock_out_the_owner(crm: Crm, admin: Client, employee: Client) -> None:
    victim = crm.employee(admin, f"Victim{uuid4().hex[:6]}")
    email = victim.who["user"]["email"]
    answers = [employee.twin().sign_in(email, f"wrong wrong wrong {n}").status for n in range(5)]
    assert answers[-1] == 429, "guessing is delayed"
    assert victim.sign_in(email, PASSWORD).status == 200


async def test_concurrent_password_guesses_are_counted_individually(crm: Crm, admin: Client) -> None:
    user = crm.employee(admin, f"Guess{uuid4().hex[:6]}")
    email = user.who["user"]["email"]
    with ThreadPoolExecutor(20) as pool:
        answers = await asyncio.to_thread(
            lambda: list(pool.map(lambda n: user.twin().sign_in(email, f"wrong wrong {n}").status, range(20)))
        )
    assert set(answers) == {401, 429}
    assert answers.count(401) <= 4


async def test_password_is_valid_only_on_a_device_of_its_user(crm: Crm, admin: Client, employee: Client) -> None:
    assert employee.twin().sign_in("ada@example.com", PASSWORD).code == "credentials"


async def test_password_change_requires_the_old_password_and_ends_other_sessions(crm: Crm, employee: Client) -> None:
    other = employee.twin()
    assert other.sign_in(employee.who["user"]["email"], PASSWORD).status == 200
    assert employee.post("/connect/password", {"new": "another good sentence"}).code == "invalid"
    wrong = employee.post("/connect/password", {"current": "not it at all", "new": "another good sentence"})
    assert wrong.code == "credentials"
    assert other.get("/connect/me").status == 200
    changed = employee.post("/connect/password", {"current": PASSWORD, "new": "another good sentence"})
    assert changed.status == 204
    assert other.get("/connect/me").status == 401
    assert employee.get("/connect/me").status == 200
    assert employee.get("/connect/password").json()["set"] is True
    assert other.sign_in(employee.who["user"]["email"], "another good sentence").status == 200


async def test_user_can_enrol_a_second_device(crm: Crm, employee: Client) -> None:
    invited = employee.post("/connect/devices/invitation").json()
    token = invited["url"].partition("#")[2]
    phone = crm.client()
    assert phone.post("/connect/invitation", {"token": token}).json()["methods"] == ["password"]
    assert phone.enrol(token, "Phone").status == 201, "the user already has a password"
    listed = employee.get("/connect/devices").json()["devices"]
    assert {device["name"]: device["this"] for device in listed} == {"Phone": False, listed[-1]["name"]: True}
    renamed = employee.post(f"/connect/devices/{listed[0]['id']}/name", {"name": "My  phone"})
    assert renamed.json()["name"] == "My phone"
    assert len(employee.get("/connect/sessions").json()["sessions"]) == 2
    assert employee.post(f"/connect/devices/{listed[0]['id']}/revoke").json()["revoked_at"]
    assert phone.get("/connect/me").status == 401
    assert len(employee.get("/connect/sessions").json()["sessions"]) == 1
    assert phone.sign_in(employee.who["user"]["email"], PASSWORD).code == "unknown-device"


async def test_customer_sees_only_their_own_data(crm: Crm, admin: Client, employee: Client) -> None:
    contact_id = await contact(crm)
    token = crm.invite(employee, contact_id=contact_id)
    customer = crm.client()
    assert customer.enrol(token, "Cora's phone", password=PASSWORD).status == 201
    assert (customer.who["user"]["role"], customer.who["user"]["contact_id"]) == ("customer", contact_id)
    assert customer.get("/t/me").json()["role"] == "customer"
    again = employee.post("/connect/invitations", {"contact_id": contact_id}).json()
    assert again["user"]["id"] == customer.who["user"]["id"], "a contact has one user"
    logged = await crm.cluster.sql(
        "SELECT actor::text FROM crm.log WHERE record_id = %s", (customer.who["user"]["id"],)
    )
    assert logged == [(employee.who["user"]["id"],)]
    user = employee.who["user"]["id"]
    for target in ("/connect/people", "/connect/invitations", "/connect/audit", f"/connect/people/{user}/devices"):
        assert customer.get(target).code == "not-found", target
    device = employee.who["device"]["id"]
    for target in (f"/connect/people/{user}/revoke", f"/connect/devices/{device}/revoke", "/connect/invitations"):
        assert customer.post(target, {"user_id": user} if target.endswith("invitations") else {}).code == "not-found"
    assert employee.get("/connect/me").status == 200


async def test_employees_may_invite_only_customers(crm: Crm, admin: Client, employee: Client) -> None:
    new_user = {"full_name": "X", "email": f"{uuid4().hex}@example.com", "role": "administrator"}
    assert employee.post("/connect/invitations", new_user).code == "forbidden"
    assert employee.post("/connect/invitations", {"user_id": admin.who["user"]["id"]}).code == "forbidden"
    assert employee.post("/connect/invitations", {"contact_id": str(uuid4())}).code == "not-found"
    for sent in ({}, {"user_id": str(uuid4()), "contact_id": str(uuid4())}, {"full_name": "X"}, {"hours": 0}):
        assert admin.post("/connect/invitations", sent).code == "invalid", sent
    duplicate = {"full_name": "X", "email": "ada@example.com", "role": "employee"}
    assert admin.post("/connect/invitations", duplicate).status in {409, 422}
    for target in ("/connect/people", "/connect/audit", f"/connect/people/{admin.who['user']['id']}/devices"):
        assert employee.get(target).code == "forbidden"
    invitation = admin.post("/connect/invitations", {"user_id": employee.who["user"]["id"]}).json()
    assert employee.post(f"/connect/invitations/{invitation['id']}/withdraw").code == "not-found", (
        "created by another user"
    )
    assert invitation["id"] in str(admin.get("/connect/invitations").json())
    assert invitation["id"] not in str(employee.get("/connect/invitations").json())


async def test_revoking_a_user_ends_devices_and_sessions(crm: Crm, admin: Client, employee: Client) -> None:
    user = employee.who["user"]["id"]
    token = employee.post("/connect/devices/invitation").json()["url"].partition("#")[2]
    assert admin.post(f"/connect/people/{user}/revoke").json() == {"devices": 1, "sessions": 1}
    assert employee.get("/connect/me").status == 401
    assert crm.client().enrol(token, "x").code == "gone"
    assert admin.post(f"/connect/people/{uuid4()}/revoke").code == "not-found"


async def test_audit_records_reads_and_changes_and_is_append_only(crm: Crm, admin: Client, employee: Client) -> None:
    assert employee.get("/t/me").status == 200
    employee.twin().sign_in(employee.who["user"]["email"], "wrong wrong wrong")
    user = employee.who["user"]["id"]
    async for _ in Polls("audit entries"):
        entries = admin.get(f"/connect/audit?user={user}").json()["entries"]
        if {"saw", "signin-failed"} <= {entry["what"] for entry in entries}:
            break
    saw = next(entry for entry in entries if entry["what"] == "saw")
    assert (saw["name"], saw["device_id"], saw["kind"]) == (
        employee.who["user"]["name"],
        employee.who["device"]["id"],
        "contacts",
    )
    assert {"enrolled", "saw", "signin-failed"} <= {entry["what"] for entry in entries}
    page = admin.get("/connect/audit?limit=2").json()
    following = admin.get(f"/connect/audit?limit=2&after={page['next']}").json()
    assert [e["id"] for e in page["entries"]] > [e["id"] for e in following["entries"]]
    assert admin.get("/connect/audit?limit=0").code == "invalid"
    for statement in (
        "DELETE FROM edge.audit",
        "UPDATE edge.audit SET what = 'x'",
        "UPDATE edge.audit SET address = '', detail = '{}', user_id = NULL",
        "TRUNCATE edge.audit",
    ):
        with pytest.raises(psycopg.errors.InsufficientPrivilege):
            await crm.cluster.sql(statement)


async def test_audit_can_be_filtered_by_date_and_is_trimmed_by_the_retention_setting(crm: Crm, admin: Client) -> None:
    """The test inserts two entries for each of the last hundred days."""
    person = uuid4()
    await crm.cluster.sql(
        "INSERT INTO edge.audit (at, what, user_id)"
        " SELECT now() - n / 2 * interval '1 day' - interval '1 hour', 'saw', %s FROM generate_series(200, 1, -1) n",
        (person,),
    )

    def times(**filters: str) -> list[str]:
        query = urlencode({"user": person, "limit": "200", **filters})
        return [entry["at"] for entry in admin.get(f"/connect/audit?{query}").json()["entries"]]

    all_times = times()
    assert (len(all_times), all_times) == (200, sorted(all_times, reverse=True))
    since, until = all_times[50], all_times[20]
    assert times(since=since) == [at for at in all_times if at >= since]
    assert times(until=until) == [at for at in all_times if at < until]
    assert times(since=since, until=until, what="saw") == [at for at in all_times if since <= at < until]
    assert times(since=since, until=until, what="signin") == []
    assert admin.get("/connect/audit?since=2026-01-01").code == "invalid", "a time needs a UTC offset"

    async with Database(crm.cluster.dsn(), SystemClock()) as database:
        audit = AuditBuffer(database, SystemClock())
        assert await audit.trim() == 0, "without a retention setting, nothing is trimmed"
        await crm.cluster.sql("UPDATE crm.settings SET audit_days = 40")
        with pytest.raises(psycopg.errors.InsufficientPrivilege):
            await crm.cluster.sql("DELETE FROM edge.audit WHERE at > now() - interval '39 days'")
        trimmed = await audit.trim()
        remaining = [at for at in all_times if at > (datetime.now(UTC) - timedelta(days=40)).isoformat()]
        assert (len(remaining), times()) == (
            79,
            remaining,
        )  # each entry is n / 2 days and an hour old, so day 40 is gone
        assert trimmed >= 121
        assert await audit.trim() == 0
        await crm.cluster.sql("UPDATE crm.settings SET audit_days = NULL")
    trim_entries = admin.get("/connect/audit?what=trimmed").json()["entries"]
    assert [entry["detail"] for entry in trim_entries] == [{"entries": str(trimmed), "days": "40"}]


async def test_database_contains_no_usable_credentials(crm: Crm, employee: Client) -> None:
    rows = await crm.cluster.sql(
        "SELECT row_to_json(s)::text FROM edge.sessions s UNION ALL SELECT row_to_json(p)::text FROM edge.passwords p"
    )
    text = str(rows)
    assert employee.token
    assert employee.token not in text
    assert employee.token.encode().hex() not in text
    assert PASSWORD not in text
    assert "$argon2id$" in text


async def test_erased_user_leaves_no_personal_data_and_cannot_sign_in(
    crm: Crm, admin: Client, employee: Client, tmp_path: Path
) -> None:
    contact_id = await contact(crm)
    customer = crm.client()
    assert (
        customer.enrol(crm.invite(employee, contact_id=contact_id), "Cora's own phone", password=PASSWORD).status == 201
    )
    key = uuid4().hex
    assert employee.post("/t/do", {"what": "Cora", "about": contact_id, "echo": "Cora"}, key=key).status == 201
    async with Database(crm.cluster.dsn(), SystemClock()) as database, database.write(SYSTEM) as tx:
        await erasure.erase(tx, UUID(contact_id), "asked for", ErasureLedger(tmp_path / "erasures"), [erase_from_edge])
    assert customer.get("/connect/me").status == 401
    assert customer.sign_in(customer.who["user"]["email"], PASSWORD).code == "unknown-device"
    user = customer.who["user"]["id"]
    for table in ("passwords", "passkeys", "sessions", "invitations"):
        assert await crm.cluster.sql(f"SELECT count(*) FROM edge.{table} WHERE user_id = %s", (user,)) == [(0,)]
    devices = await crm.cluster.sql("SELECT name, revoked_at IS NULL FROM edge.devices WHERE user_id = %s", (user,))
    assert devices == [("Erased device", False)]
    audited = await crm.cluster.sql("SELECT DISTINCT address, detail::text FROM edge.audit WHERE user_id = %s", (user,))
    assert audited == [("", "{}")]
    replayed = employee.post("/t/do", {"what": "Cora", "about": contact_id, "echo": "Cora"}, key=key)
    assert (replayed.status, replayed.body) == (201, b"{}"), "the stored response contained personal data"
