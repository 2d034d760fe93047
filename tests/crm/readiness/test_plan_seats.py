"""An extra seat works as an employee while it is unlocked for an incident, and in no way before or after."""

from __future__ import annotations

import re
from collections.abc import AsyncIterator
from typing import Any

import pytest
import pytest_asyncio

from tests.support.crm.edge_client import Answer, Client
from tests.support.crm.plan_world import PASSWORD, Office, enrolled, open_office, words
from threefold.kernel.clock import SystemClock
from threefold_crm.datalog import hash_chains
from threefold_crm.sql.crm_database import Database

pytestmark = [pytest.mark.asyncio(loop_scope="module"), pytest.mark.slow]


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def running() -> AsyncIterator[Office]:
    async with open_office() as opened:
        yield opened


@pytest_asyncio.fixture(loop_scope="module")
async def office(running: Office) -> Office:
    await running.empty_plan()
    return running


AGREEMENT = {"partner": "Harbour", "terms": "Agents for our calls"}


def open_incident(office: Office) -> str:
    return f"/incidents/{office.do('/incidents', title='Flood', scenario='centre-lost').json()['id']}"


def tokens_of(answer: Answer) -> list[str]:
    return re.findall(r"/join#([\w-]+)", answer.body.decode())


def change(by: Client, path: str, **values: Any) -> Answer:
    return by.request("PATCH", path, values, headers={"If-Match": by.get(path).headers["etag"]})


def assert_locked(office: Office, user: str) -> None:
    assert office.ada.post("/connect/invitations", {"user_id": user}).status == 404
    refused = change(office.ada, f"/api/v1/users/{user}", active=True)
    assert (refused.status, refused.json()["detail"]) == (422, "this login is a locked extra seat")


async def test_seat_works_only_between_unlock_and_resolution(office: Office) -> None:
    office.add("agreements", **AGREEMENT, seats=2)
    user = office.plan()["seats"][0]["user_id"]
    assert_locked(office, user)
    incident = open_incident(office)
    for verb in ("unlock", "invite", "lock"):
        statuses = [office.send(f"{incident}/seats/{verb}", by).status for by in (office.employee, office.customer)]
        assert statuses == [403, 404]
    assert office.customer.get(f"{incident}/seats").status == 404
    assert office.send(f"{incident}/seats/invite").status == 404

    first, unused = tokens_of(office.send(f"{incident}/seats/unlock", office.ada, "the-key-of-the-unlock"))
    assert await office.sql("SELECT count(*) FROM edge.replies WHERE position('join#' IN body) > 0") == [(0,)]
    assert "/join#" not in office.page(f"{incident}/seats")
    agent = enrolled(office.server, first)
    email = agent.who["user"]["email"]
    assert (agent.who["user"]["id"], agent.who["user"]["role"]) == (user, "employee")
    question = office.customer.post("/api/v1/queries", {"subject": "Where is my order?"}).json()
    case = f"/api/v1/queries/{question['id']}"
    assert change(office.ada, case, assignee_id=user).status == 200
    assert agent.post(f"{case}/answers", {"body": "It is on its way."}).status == 201
    assert await office.sql("SELECT author FROM crm.outgoing_mail WHERE purpose = 'answer'") == [("",)]
    assert [agent.get(path).status for path in ("/queue", "/plan", "/admin")] == [200, 200, 403]
    assert await office.sql(f"SELECT count(*) FROM crm.outgoing_mail WHERE to_address = '{email}'") == [(0,)]
    assert office.send(f"{incident}/entries", agent, kind="note", text="Many calls about orders").status == 200
    for action in ("outreach/messages", "outreach/scope", "calls", "resolve", "edit", "damage/costs"):
        assert office.send(f"{incident}/{action}", agent).status == 403, action
    for invited in ({"contact_id": question["contact_id"]}, {"user_id": office.customer.who["user"]["id"]}):
        assert agent.post("/connect/invitations", invited).status == 403
        assert office.employee.post("/connect/invitations", invited).status == 201

    assert office.send(f"{incident}/resolve", office.employee).status == 200
    assert agent.get(case).status == 401
    assert agent.sign_in(email, PASSWORD).status in (401, 403)
    assert Client(office.server.origin).enrol(unused, password=PASSWORD).status == 410
    assert_locked(office, user)
    assert office.send(f"{incident}/seats/unlock").status == 409
    assert office.ada.get(case).json()["assignee_id"] is None
    timeline = office.words(incident)
    assert "Unlocked 2 extra seats of Harbour." in timeline
    assert "Locked 2 extra seats of Harbour. 1 open issue went back to the queue." in timeline


async def test_previous_holder_has_no_access_when_the_seat_is_unlocked_again(office: Office) -> None:
    office.add("agreements", **AGREEMENT, seats=2)
    seat, other = office.plan()["seats"]
    seats = f"{open_incident(office)}/seats"
    agent, colleague = (enrolled(office.server, token) for token in tokens_of(office.do(f"{seats}/unlock")))
    (spare,) = tokens_of(office.do(f"{seats}/invite", only=seat["id"]))
    assert change(office.ada, f"/api/v1/users/{seat['user_id']}", role="administrator").status == 200
    office.do(f"{seats}/lock", only=seat["id"])
    assert (agent.get("/queue").status, colleague.get("/queue").status) == (401, 200)

    (token,) = tokens_of(office.do(f"{seats}/unlock"))
    assert agent.get("/queue").status == 401
    assert agent.sign_in(agent.who["user"]["email"], PASSWORD).status in (401, 403)
    assert Client(office.server.origin).enrol(spare, password=PASSWORD).status == 410
    invitation = Client(office.server.origin).post("/connect/invitation", {"token": token}).json()
    assert (invitation["role"], invitation["methods"]) == ("employee", [])
    office.do(f"{seats}/lock")
    assert_locked(office, other["user_id"])


async def test_seats_follow_their_agreement(office: Office) -> None:
    path = f"/plan/agreements/{office.add('agreements', **AGREEMENT, seats=3)}"
    seats = f"{open_incident(office)}/seats"
    last = office.plan()["seats"][-1]
    assert office.ada.request("DELETE", f"/api/v1/users/{last['user_id']}", headers={"If-Match": "*"}).status == 204
    (token,) = tokens_of(office.do(f"{seats}/unlock", only=last["id"]))  # a deleted login is replaced
    agent = enrolled(office.server, token)
    office.do(path, **AGREEMENT, seats=1, version=1)
    assert [seat["id"] for seat in office.plan()["seats"]] == [last["id"]]  # the seat in use stays
    assert agent.get("/queue").status == 200
    assert "In use for another incident" in office.words(f"{open_incident(office)}/seats")
    assert office.send(f"{path}/remove").status == 409
    assert "Locked" in words(office.do(f"{seats}/lock").body)
    office.do(f"{path}/remove")
    assert office.plan()["seats"] == []
    assert "No extra seats" in office.words(seats)
    office.do(f"{path}/restore")
    assert [seat["incident_id"] for seat in office.plan()["seats"]] == [None]
    async with Database(office.server.cluster.dsn(), SystemClock()) as database, database.read() as connection:
        assert (await hash_chains.verify(connection)).broken == []
