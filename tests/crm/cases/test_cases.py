"""Cases and their service-level clocks on a real PostgreSQL: open, answer, pause, assign, escalate and merge."""

from __future__ import annotations

from collections.abc import AsyncIterator
from datetime import UTC, datetime, timedelta
from typing import Any
from uuid import UUID, uuid4

import pytest
import pytest_asyncio

from tests.support.crm.database import Crm, crm, customer
from threefold.kernel.errors import NotFound
from threefold_crm.cases import cases
from threefold_crm.clocks import policies
from threefold_crm.clocks.sla import ClockState, Office
from threefold_crm.model.crm_errors import Conflict, Forbidden, Invalid
from threefold_crm.model.permissions import SYSTEM, Actor, UserRole
from threefold_crm.model.record_types import RECORD_TYPES
from threefold_crm.records import merging
from threefold_crm.request_context import Row

pytestmark = pytest.mark.asyncio(loop_scope="module")
QUERIES, REQUESTS = RECORD_TYPES["queries"], RECORD_TYPES["requests"]
MINUTE = timedelta(minutes=1)


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def env() -> AsyncIterator[Crm]:
    async with crm() as running:
        yield running


async def _employee(env: Crm) -> Actor:
    user = await env.create("users", full_name="Emma", email=f"{uuid4().hex}@x.example", role="employee")
    return Actor(UserRole.EMPLOYEE, user=user["id"], name="Emma")


async def _write_as(env: Crm, actor: Actor, operation: Any, *args: Any, **more: Any) -> Any:
    async with env.database.write(actor) as tx:
        return await operation(tx, *args, **more)


async def _shift_times(env: Crm, case: Row, minutes: int, kind: str = "queries") -> Row:
    """Shift all times of the case by this many minutes into the past."""
    names = ("first_response_due_at", "first_responded_at", "resolution_due_at", "resolved_at", "paused_at")
    shifted = ", ".join(f"{name} = {name} - interval '{minutes} min'" for name in names)
    await env.pg.sql(f"ALTER TABLE crm.{kind} DISABLE TRIGGER stamped")
    query = (
        f"UPDATE crm.{kind} SET {shifted}, version = version + 1, created_at = created_at - interval '{minutes} min'"
    )
    await env.pg.sql(query + f" WHERE id = '{case['id']}'")
    await env.pg.sql(f"ALTER TABLE crm.{kind} ENABLE TRIGGER stamped")
    return await env.get(kind, case["id"])


async def test_case_of_a_customer_has_the_default_service_level(env: Crm) -> None:
    account = await env.create("accounts", name="Acme")
    contact = await env.contact(account_id=account["id"])
    case = await _write_as(
        env, customer(contact["id"]), cases.open_case, QUERIES, {"subject": "Help", "body": "please"}
    )
    assert (case["contact_id"], case["account_id"], case["status"]) == (contact["id"], account["id"], "new")
    assert case["first_response_due_at"] - case["created_at"] == 480 * MINUTE
    assert case["resolution_due_at"] - case["created_at"] == 4320 * MINUTE
    other = await env.contact()
    for wrong in ({"contact_id": str(other["id"])}, {"priority": 1}, {"status": "closed"}, {"assignee_id": None}):
        with pytest.raises((NotFound, Forbidden)):
            await _write_as(env, customer(contact["id"]), cases.open_case, QUERIES, {"subject": "Help", **wrong})


async def test_policy_and_office_hours_determine_due_times(env: Crm) -> None:
    policy = {"first_response_minutes": 30, "resolution_minutes": 2400, "office_hours": True}
    await env.create("policies", name="Gold", record_kind="requests", priority=1, **policy)
    await _write_as(env, SYSTEM, policies.set_office, Office("Asia/Karachi", days=(0, 1, 2, 3, 5)), 1)
    with pytest.raises(Forbidden):
        await _write_as(env, await _employee(env), policies.set_office, Office(), 2)
    contact = await env.contact()
    case = await env.create("requests", subject="x", kind="repair", priority=1, contact_id=str(contact["id"]))
    office = Office("Asia/Karachi", days=(0, 1, 2, 3, 5))
    assert case["resolution_due_at"] == _due(case["created_at"], 2400, office)
    changed = await env.update("requests", case, priority=4)
    assert changed["resolution_due_at"] - case["created_at"] == 10_080 * MINUTE
    async with env.database.read() as connection:
        clocks = await cases.clocks(connection, "requests", changed)
    assert clocks["resolution"].state is ClockState.GREEN


def _due(start: datetime, minutes: int, office: Office) -> datetime:
    from threefold_crm.clocks import sla

    return sla.due(start, minutes, office)


async def test_answer_stops_the_first_response_clock_but_a_note_does_not(env: Crm) -> None:
    emma, contact = await _employee(env), await env.contact()
    case = await env.create("queries", subject="x", contact_id=str(contact["id"]))
    note = await _write_as(env, emma, cases.answer, QUERIES, case["id"], "a thought", internal=True)
    assert (note["internal"], note["direction"], note["contact_id"]) == (True, "out", contact["id"])
    assert (await env.get("queries", case["id"]))["first_responded_at"] is None
    answer = await _write_as(env, emma, cases.answer, QUERIES, case["id"], "Hello", channel="call", status="waiting")
    after = await env.get("queries", case["id"])
    assert (after["first_responded_at"], after["status"]) == (answer["created_at"], "waiting")
    assert after["paused_at"] is not None
    async with env.database.read() as connection:
        assert {each.state for each in (await cases.clocks(connection, "queries", after)).values()} == {
            ClockState.MET,
            ClockState.PAUSED,
        }


@pytest.mark.parametrize("status", ["waiting", "answered", "closed"])
async def test_customer_reply_reopens_the_case_with_the_remaining_time(env: Crm, status: str) -> None:
    contact = await env.contact()
    case = await env.create("queries", subject="x", contact_id=str(contact["id"]))
    await _write_as(env, SYSTEM, cases.answer, QUERIES, case["id"], "Hello", channel="call", status=status)
    before = await _shift_times(env, case, 100)
    remaining = before["resolution_due_at"] - (before["paused_at"] or before["resolved_at"])
    actor = customer(contact["id"])
    reply = await _write_as(env, actor, cases.answer, QUERIES, case["id"], "Still broken")
    assert (reply["direction"], reply["channel"], reply["internal"]) == ("in", "chat", False)
    after = await env.get("queries", case["id"])
    assert (after["status"], after["paused_at"], after["resolved_at"]) == ("open", None, None)
    assert abs(after["resolution_due_at"] - reply["created_at"] - remaining) < timedelta(seconds=2)
    assert 6000 <= after["paused_seconds"] < 6100


async def test_generic_updates_also_control_the_clocks(env: Crm) -> None:
    contact = await env.contact()
    case = await env.create("queries", subject="x", contact_id=str(contact["id"]))
    waiting = await env.update("queries", case, status="waiting")
    assert waiting["paused_at"] is not None
    closed = await env.update("queries", waiting, status="closed")
    assert (closed["paused_at"], closed["resolved_at"] is not None) == (None, True)
    with pytest.raises(Conflict, match="from closed to waiting"):
        await env.update("queries", closed, status="waiting")
    with pytest.raises(Invalid):
        await env.update("queries", closed, resolved_at=None)
    reply = {"contact_id": str(contact["id"]), "query_id": str(case["id"]), "direction": "in", "body": "again"}
    await env.create("interactions", **reply)
    assert (await env.get("queries", case["id"]))["status"] == "open"
    made = await env.create("queries", subject="x", contact_id=str(contact["id"]), status="closed")
    assert made["resolved_at"] == made["created_at"]


async def test_only_employees_work_on_cases_and_assignment_starts_them(env: Crm) -> None:
    emma, contact = await _employee(env), await env.contact()
    case = await env.create("requests", subject="x", kind="return", contact_id=str(contact["id"]))
    assigned = await _write_as(env, emma, cases.assign, REQUESTS, case["id"], assignee_id=emma.user)
    assert (assigned["status"], assigned["assignee_id"]) == ("assigned", emma.user)
    watched = await _write_as(env, emma, cases.watch, REQUESTS, case["id"])
    assert watched["watchers"] == [emma.user]
    again = await _write_as(env, emma, cases.watch, REQUESTS, case["id"])
    assert again["version"] == watched["version"]
    assert (await _write_as(env, emma, cases.watch, REQUESTS, case["id"], watching=False))["watchers"] == []
    unassigned = await _write_as(env, emma, cases.assign, REQUESTS, case["id"], assignee_id=None)
    assert unassigned["assignee_id"] is None
    person = await env.create(
        "users", full_name="C", email=f"{uuid4().hex}@x.example", role="customer", contact_id=str(contact["id"])
    )
    for invalid_id in (person["id"], uuid4()):
        with pytest.raises(Invalid) as raised:
            await _write_as(env, emma, cases.assign, REQUESTS, case["id"], assignee_id=invalid_id)
        assert "assignee_id" in raised.value.fields


async def test_second_employee_who_takes_a_case_gets_a_conflict(env: Crm) -> None:
    emma, employee, contact = await _employee(env), await _employee(env), await env.contact()
    case = await env.create("queries", subject="whose?", contact_id=str(contact["id"]))
    taken = await _write_as(env, emma, cases.take, QUERIES, case["id"])
    assert (taken["assignee_id"], taken["status"]) == (emma.user, "open")
    with pytest.raises(Conflict, match="a colleague"):
        await _write_as(env, employee, cases.take, QUERIES, case["id"])
    assert (await _write_as(env, emma, cases.take, QUERIES, case["id"]))["version"] == taken["version"]
    with pytest.raises(NotFound):
        await _write_as(env, customer(contact["id"]), cases.take, QUERIES, case["id"])


async def test_customer_may_only_rate_and_answer_their_own_resolved_case(env: Crm) -> None:
    contact, other_contact = await env.contact(), await env.contact()
    customer_actor, other = customer(contact["id"]), customer(other_contact["id"])
    case = await env.create("queries", subject="x", contact_id=str(contact["id"]))
    with pytest.raises(Conflict, match="resolved"):
        await _write_as(env, customer_actor, cases.rate, QUERIES, case["id"], 5)
    await _write_as(env, SYSTEM, cases.set_status, QUERIES, case["id"], "answered")
    assert (await _write_as(env, customer_actor, cases.rate, QUERIES, case["id"], 4))["satisfaction"] == 4
    with pytest.raises(Invalid):
        await _write_as(env, customer_actor, cases.rate, QUERIES, case["id"], 6)
    attempts: list[tuple[Actor, Any, tuple[Any, ...]]] = [
        (other, cases.rate, (QUERIES, case["id"], 1)),
        (other, cases.answer, (QUERIES, case["id"], "hm")),
        (customer_actor, cases.set_status, (QUERIES, case["id"], "closed")),
        (customer_actor, cases.assign, (QUERIES, case["id"], None)),
        (customer_actor, cases.watch, (QUERIES, case["id"])),
        (customer_actor, cases.merge_cases, (QUERIES, case["id"], uuid4())),
        (customer_actor, cases.answer, (REQUESTS, case["id"], "hm")),
    ]
    for actor, operation, args in attempts:
        with pytest.raises(NotFound):
            await _write_as(env, actor, operation, *args)
    with pytest.raises(Forbidden):
        await _write_as(env, customer_actor, cases.answer, QUERIES, case["id"], "hm", internal=True)
    async with env.database.read() as connection:
        with pytest.raises(NotFound):
            await cases.list_queue(connection, customer_actor)


async def test_queue_is_sorted_by_due_time(env: Crm) -> None:
    emma, contact = await _employee(env), await env.contact()
    team = await env.create("teams", name="Front")
    common = {"contact_id": str(contact["id"]), "assignee_id": str(emma.user), "team_id": str(team["id"])}
    made = {
        name: await env.create("queries", subject=name, priority=priority, **common)
        for name, priority in (("low", 4), ("urgent", 1), ("high", 2), ("waiting", 1), ("closed", 1))
    }
    made["fix"] = await env.create("requests", subject="fix", kind="repair", priority=3, **common)
    for name in ("waiting", "closed"):
        await env.update("queries", made[name], status=name)
    async with env.database.read() as connection:
        rows = await cases.list_queue(connection, emma, mine=True)
        assert [row["subject"] for row in rows] == ["urgent", "high", "fix", "low", "waiting"]
        assert (rows[0]["assignee"], rows[0]["contact"], rows[2]["kind"]) == ("Emma", "Ada", "requests")
        assert len(await cases.list_queue(connection, emma, team=team["id"], limit=2)) == 2
        assert await cases.list_queue(connection, emma, team=uuid4()) == []
        assert len(await cases.list_queue(connection, emma)) >= 5


async def test_overdue_cases_are_escalated_once(env: Crm) -> None:
    contact = await env.contact()
    team = await env.create("teams", name="Second line")
    policy = {"first_response_minutes": 10, "resolution_minutes": 60, "escalate_to_id": str(team["id"])}
    await env.create("policies", name="Silver", record_kind="queries", priority=2, **policy)
    overdue = [
        await env.create("queries", subject=str(age), priority=2, contact_id=str(contact["id"]))
        for age in (5, 15, 15, 65)
    ]
    await env.update("queries", overdue[2], status="waiting")
    await _write_as(env, SYSTEM, cases.answer, QUERIES, overdue[3]["id"], "soon", channel="call")
    for case, age in zip(overdue, (5, 15, 15, 65), strict=True):
        await _shift_times(env, case, age)
    found = await _write_as(env, SYSTEM, cases.escalate_due)
    assert {row["id"] for row in found if row["contact_id"] == contact["id"]} == {overdue[1]["id"], overdue[3]["id"]}
    case = await env.get("queries", overdue[1]["id"])
    assert (case["priority"], case["team_id"], case["escalated_at"] is None) == (1, team["id"], False)
    assert not await _write_as(env, SYSTEM, cases.escalate_due)


async def test_merge_of_two_cases_can_be_undone(env: Crm) -> None:
    contact, other_customer = await env.contact(), await env.contact()
    emma, otto = await _employee(env), await _employee(env)
    one, two = [await env.create("queries", subject=name, contact_id=str(contact["id"])) for name in "ab"]
    await _write_as(env, emma, cases.watch, QUERIES, one["id"])
    await _write_as(env, otto, cases.watch, QUERIES, two["id"])
    answer = await _write_as(env, SYSTEM, cases.answer, QUERIES, two["id"], "hello", channel="call")
    before = [await env.get("queries", case["id"]) for case in (one, two)]
    other_case = await env.create("queries", subject="c", contact_id=str(other_customer["id"]))
    with pytest.raises(Conflict, match="different customers"):
        await _write_as(env, emma, cases.merge_cases, QUERIES, one["id"], other_case["id"])
    with pytest.raises(Invalid):
        await _write_as(env, emma, cases.merge_cases, QUERIES, one["id"], one["id"])
    merged = await _write_as(env, emma, cases.merge_cases, QUERIES, one["id"], two["id"])
    assert set(merged["watchers"]) == {emma.user, otto.user}
    assert merged["first_responded_at"] == before[1]["first_responded_at"]
    dropped = await env.get("queries", two["id"])
    assert (dropped["status"], dropped["merged_into_id"]) == ("closed", one["id"])
    assert (await env.get("interactions", answer["id"]))["query_id"] == one["id"]
    with pytest.raises(Conflict, match="merged"):
        await env.update("queries", dropped, status="open")
    late = await _write_as(env, customer(contact["id"]), cases.answer, QUERIES, two["id"], "to the old one")
    assert late["query_id"] == one["id"]
    async with env.database.read() as connection:
        (entry,) = await merging.merges(connection, QUERIES)
    assert (entry["kept"], entry["dropped"], entry["undoable"]) == ("a", "b", True)
    await _write_as(env, emma, merging.undo, entry["id"])
    after = [await env.get("queries", case["id"]) for case in (one, two)]
    for old, new in zip(before, after, strict=True):
        same = set(old) - {"version", "updated_at", "updated_by", "updated_on", "status"}
        assert {name: old[name] for name in same} == {name: new[name] for name in same}
    assert (await env.get("interactions", answer["id"]))["query_id"] == two["id"]
    assert (await env.get("interactions", late["id"]))["query_id"] == one["id"]
    with pytest.raises(Conflict, match="undone already"):
        await _write_as(env, emma, merging.undo, entry["id"])


async def test_unknown_case_is_not_found(env: Crm) -> None:
    for id_ in (uuid4(), UUID(int=0)):
        with pytest.raises(NotFound):
            await _write_as(env, SYSTEM, cases.set_status, QUERIES, id_, "open")
    assert datetime.now(UTC).tzinfo
