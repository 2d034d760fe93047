"""At an emergency desk, a browser that has lost its key enrols again, and the desk names who should sign in."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from dataclasses import dataclass, field
from types import SimpleNamespace
from typing import Any
from uuid import UUID, uuid4

import pytest
import pytest_asyncio
from psycopg.conninfo import make_conninfo

from tests.support.crm.edge_client import Answer, Authenticator, Client, Key
from tests.support.crm.edge_server import PASSWORD, Crm, edge_crm
from tests.support.waiting import Polls
from threefold.features.desk_feed.desk_health import check_sign_ins
from threefold.kernel.clock import SystemClock
from threefold.kernel.output.finding import Severity
from threefold_crm.edge import devices, reenrolment, user_sessions
from threefold_crm.emergency_desk import absent_people
from threefold_crm.model.permissions import SYSTEM
from threefold_crm.sql.crm_database import Database

pytestmark = pytest.mark.asyncio(loop_scope="module")
REFUSED = (403, "unknown-device")
AS_BEFORE_THE_UPGRADE = "UPDATE edge.devices SET cookie_hash = NULL, cookie_set_at = NULL WHERE user_id = %s"


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def desk() -> AsyncIterator[Crm]:
    async with edge_crm(desk=True) as running:
        yield running


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def admin(desk: Crm) -> Client:
    return await desk.administrator()


@dataclass
class Phone:
    """A browser with its key and its cookies, and a passkey."""

    client: Client
    passkey: Authenticator
    cookies: dict[str, str] = field(default_factory=dict)

    @property
    def user(self) -> str:
        return str(self.client.who["user"]["id"])

    @property
    def device(self) -> str:
        return str(self.client.who["device"]["id"])

    def post(self, path: str, sent: dict[str, Any]) -> Answer:
        self.client.cookie = "; ".join(f"{name}={value}" for name, value in self.cookies.items())
        answer = self.client.post(path, sent)
        self.cookies.update(each.partition(";")[0].split("=") for each in answer.cookies)
        self.client.cookie = "; ".join(f"{name}={value}" for name, value in self.cookies.items())
        if "session" in answer.json():
            self.client.who = answer.json()
        return answer

    def with_passkey(self) -> Answer:
        """Loses the key, and enrols a new one."""
        self.client.key = Key()
        assertion = self.passkey.get(self.post("/connect/reenrol/options", {}).json())
        return self.post("/connect/reenrol", {"device": "Again", "assertion": assertion})

    def with_password(self, password: str = PASSWORD, email: str = "") -> Answer:
        """Loses the key, and enrols a new one."""
        self.client.key = Key()
        email = email or self.client.who["user"]["email"]
        return self.post("/connect/reenrol", {"device": "Again", "email": email, "password": password})

    def sign_in(self) -> Answer:
        return self.post("/connect/signin", {"email": self.client.who["user"]["email"], "password": PASSWORD})

    def copy(self) -> Phone:
        return Phone(self.client.twin(), self.passkey, dict(self.cookies))


def new_phone(crm: Crm, admin: Client, *, has_passkey: bool = True, name: str = "Emil") -> Phone:
    token = crm.invite(admin, full_name=name, email=f"{uuid4().hex}@example.com", role="employee")
    phone = Phone(crm.client(), Authenticator(crm.origin))
    sent: dict[str, Any] = {"token": token, "device": "Phone", "password": PASSWORD}
    if has_passkey:
        sent["registration"] = phone.passkey.create(phone.post("/connect/enrol/options", {"token": token}).json())
    assert phone.post("/connect/enrol", sent).status == 201
    return phone


def refusal(answer: Answer) -> tuple[int, str]:
    return answer.status, answer.json().get("type", "").rpartition(":")[2]


async def until_audited(admin: Client, phone: Phone, what: str) -> list[dict[str, Any]]:
    async for _ in Polls(what):
        if entries := admin.get(f"/connect/audit?user={phone.user}&what={what}").json()["entries"]:
            return list(entries)
    raise AssertionError


@pytest.mark.parametrize("how", ["passkey", "password"])
async def test_the_cookie_gives_the_same_device_a_new_key(desk: Crm, admin: Client, how: str) -> None:
    phone = new_phone(desk, admin)
    before = phone.copy()
    assert getattr(phone, f"with_{how}")().status == 200
    assert (phone.client.get("/t/me").status, phone.device) == (200, before.device)
    assert [entry["detail"] for entry in await until_audited(admin, phone, "reenrolled")] == [{"with": how}]

    assert refusal(before.sign_in()) == REFUSED
    before.client.key = phone.client.key
    assert before.client.get("/t/me").status == 401, "the former session has ended"
    assert before.with_password().status == 200, "the cookie is still valid if the response was lost"


async def test_each_sign_in_renews_a_cookie_that_opens_nothing(desk: Crm, admin: Client) -> None:
    phone = new_phone(desk, admin)
    token = phone.cookies[reenrolment.COOKIE]
    age = "UPDATE edge.devices SET cookie_set_at = now() - interval '401 days' WHERE user_id = %s"
    await desk.cluster.sql(age, (phone.user,))
    assert refusal(phone.copy().with_password()) == REFUSED
    expected = f"{reenrolment.COOKIE}={token}; Max-Age={400 * 86400}; Path=/; Secure; HttpOnly; SameSite=Strict"
    assert expected in phone.sign_in().cookies

    phone.cookies = {reenrolment.COOKIE: token, user_sessions.COOKIE: token}
    assert phone.post("/connect/devices/invitation", {}).status == 401
    assert phone.post("/connect/reenrol", {"device": "Again"}).status == 422
    assert phone.with_password().status == 200


async def test_a_password_needs_the_cookie_of_its_own_user(desk: Crm, admin: Client) -> None:
    phone, other = new_phone(desk, admin), new_phone(desk, admin)
    assert refusal(other.with_password(email=phone.client.who["user"]["email"])) == (401, "credentials")

    for cookies in ({}, {reenrolment.COOKIE: "guess"}, {user_sessions.COOKIE: phone.cookies[user_sessions.COOKIE]}):
        phone.cookies = cookies
        answers = [phone.with_password(), phone.with_password("wrong"), phone.with_password(email="no@example.com")]
        assert {refusal(each) for each in answers} == {REFUSED}
        assert len({each.json()["detail"] for each in answers}) == 1


async def test_wrong_passwords_are_delayed_and_audited(desk: Crm, admin: Client) -> None:
    phone = new_phone(desk, admin)
    assert [phone.copy().with_password("wrong").status for _ in range(5)] == [401, 401, 401, 401, 429]
    await until_audited(admin, phone, "signin-failed")
    assert phone.client.get("/t/me").status == 200


async def test_a_passkey_needs_no_cookie_and_takes_no_other_users_device(desk: Crm, admin: Client) -> None:
    phone, other = new_phone(desk, admin), new_phone(desk, admin)
    before = phone.copy()
    for cookies in ({}, dict(other.cookies)):
        phone.cookies = cookies
        assert phone.with_passkey().status == 200
        assert (phone.user, phone.client.get("/t/me").status) == (before.user, 200)
        assert phone.device not in {before.device, other.device}
        assert phone.cookies[reenrolment.COOKIE] != other.cookies[reenrolment.COOKIE]
    assert other.client.get("/t/me").status == before.client.get("/t/me").status == 200


async def test_a_passkey_must_verify_its_user_once_for_the_new_key(desk: Crm, admin: Client) -> None:
    phone = new_phone(desk, admin)
    phone.client.key = Key()
    options = phone.post("/connect/reenrol/options", {}).json()
    assert (
        desk.client().post("/connect/reenrol", {"device": "X", "assertion": phone.passkey.get(options)}).status == 401
    )
    assert phone.post("/connect/reenrol", {"device": "X", "assertion": phone.passkey.get(options)}).status == 401
    phone.passkey.verifies = False
    assert phone.with_passkey().status == 401


@pytest.mark.parametrize("ending", ["device", "all", "deactivated", "deleted"])
async def test_an_access_that_has_ended_stays_so(desk: Crm, admin: Client, ending: str) -> None:
    phone = new_phone(desk, admin)
    if ending == "device":
        admin.post(f"/connect/people/{phone.user}/devices/{phone.device}/revoke")
    elif ending == "all":
        admin.post(f"/connect/people/{phone.user}/revoke")
    else:
        change = "active = false" if ending == "deactivated" else "deleted_at = now()"
        await desk.cluster.sql(f"UPDATE crm.users SET {change} WHERE id = %s", (phone.user,))
    assert refusal(phone.with_password()) == refusal(phone.with_passkey()) == REFUSED
    phone.cookies = {}
    assert refusal(phone.with_passkey()) == REFUSED
    await until_audited(admin, phone, "signin-failed")


async def test_a_revocation_reaches_a_synchronised_passkey_but_not_the_other_devices(desk: Crm, admin: Client) -> None:
    laptop = new_phone(desk, admin)
    stolen = Phone(desk.client(), laptop.passkey)
    assert stolen.with_passkey().status == 200
    late = Authenticator(desk.origin)
    registration = late.create(stolen.post("/connect/passkeys/options", {}).json())
    assert stolen.post("/connect/passkeys", {"name": "Late", "registration": registration}).status == 201
    laptop.post(f"/connect/devices/{stolen.device}/revoke", {})
    await desk.cluster.sql("UPDATE edge.passkeys SET created_at = now() WHERE id = %s", (late.id,))

    assert refusal(stolen.with_passkey()) == refusal(Phone(desk.client(), late).with_passkey()) == REFUSED
    assert laptop.with_passkey().status == 200

    new = Phone(desk.client(), Authenticator(desk.origin))
    registration = new.passkey.create(laptop.post("/connect/passkeys/options", {}).json())
    assert laptop.post("/connect/passkeys", {"name": "New", "registration": registration}).status == 201
    assert new.with_passkey().status == 200


async def test_a_passkey_waits_for_a_running_revocation(desk: Crm, admin: Client) -> None:
    phone = new_phone(desk, admin)
    phone.cookies = {}
    async with Database(desk.cluster.dsn(), SystemClock()) as database, database.write(SYSTEM) as tx:
        await devices.revoke_all(tx, UUID(phone.user))
        attempt = asyncio.create_task(asyncio.to_thread(phone.with_passkey))
        async for _ in Polls("the waiting request"):
            if attempt.done() or await desk.cluster.sql("SELECT FROM pg_locks WHERE NOT granted"):
                break
    assert refusal(await attempt) == REFUSED


async def test_a_device_from_before_the_upgrade_uses_its_stale_session_once(desk: Crm, admin: Client) -> None:
    phone = new_phone(desk, admin, has_passkey=False)
    await desk.cluster.sql(AS_BEFORE_THE_UPGRADE, (phone.user,))
    await desk.cluster.sql("UPDATE edge.sessions SET idle_until = now() WHERE user_id = %s", (phone.user,))
    del phone.cookies[reenrolment.COOKIE]
    before = phone.copy()
    assert phone.with_password().status == phone.with_password().status == 200
    assert refusal(before.with_password()) == REFUSED


async def test_an_ordinary_crm_takes_an_invitation() -> None:
    async with edge_crm() as crm:
        phone = new_phone(crm, await crm.administrator())
        assert phone.sign_in().status == 200
        assert list(phone.cookies) == [user_sessions.COOKIE]
        assertion = phone.passkey.get(phone.post("/connect/signin/options", {}).json())
        assert phone.post("/connect/reenrol", {"device": "Again", "assertion": assertion}).status == 404
        assert phone.post("/connect/reenrol/options", {}).status == phone.with_password().status == 404


async def test_the_desk_names_who_should_sign_in(desk: Crm, admin: Client) -> None:
    async def named() -> dict[str, str]:
        async with Database(desk.cluster.dsn(), SystemClock()) as database, database.read() as connection:
            return {each.name: each.reason for each in await absent_people.listed(connection) if each.name != "Emil"}

    names = ("Recent", "Away", "Left", "Revoked", "Earlier")
    recent, away, left, revoked, earlier = (new_phone(desk, admin, has_passkey=False, name=name) for name in names)
    with_passkey = new_phone(desk, admin, name="Earlier with a passkey")
    desk.invite(admin, full_name="Invited", email="invited@example.com", role="employee")
    seen = "UPDATE edge.devices SET seen_at = {} WHERE user_id = ANY(%s::uuid[])"
    await desk.cluster.sql(seen.format("now() - interval '175 days'"), ([recent.user],))
    await desk.cluster.sql(seen.format("'2020-03-04 12:00Z'"), ([away.user, left.user],))
    await desk.cluster.sql("UPDATE crm.users SET active = false WHERE id = %s", (left.user,))
    admin.post(f"/connect/people/{revoked.user}/revoke")
    for phone in (earlier, with_passkey):
        await desk.cluster.sql(AS_BEFORE_THE_UPGRADE, (phone.user,))
    assert await named() == {
        "Invited": "has never signed in",
        "Revoked": "has only revoked devices",
        "Away": "has not signed in since 2020-03-04",
        "Earlier": "must sign out and in once, because the desk was upgraded",
    }

    assert away.with_password().status == earlier.sign_in().status == 200
    assert set(await named()) == {"Invited", "Revoked"}

    note, reminder = await check_sign_ins(context_of(desk.cluster.dsn()))
    assert "Invited has never signed in; " in note.cause
    assert (note.is_fault, note.is_reminder, reminder.is_reminder) == (False, False, True)
    (without_tables,) = await check_sign_ins(context_of(make_conninfo(desk.cluster.dsn(), dbname="template1")))
    assert without_tables.severity is Severity.UNKNOWN


def context_of(dsn: str) -> Any:
    crm = SimpleNamespace(dsn=dsn, password=None, public_url="https://desk.example.com")
    return SimpleNamespace(settings=SimpleNamespace(desk=SimpleNamespace(here=True), crm=crm), timeout_s=60)
