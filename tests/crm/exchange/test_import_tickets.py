"""Tickets of other programs, and files of another kind, through the API."""

from __future__ import annotations

import io
import json
import zipfile
from collections.abc import AsyncIterator
from datetime import datetime
from typing import Any

import pytest
import pytest_asyncio

from tests.support.crm.api_world import Api, api
from tests.support.crm.edge_client import Answer
from tests.support.crm.import_files import workbook

pytestmark = [pytest.mark.slow, pytest.mark.asyncio(loop_scope="module")]
FRESHDESK = (
    "Ticket ID,Subject,Status,Priority,Agent,Created time,Resolved time,Full name,Contact ID\n"
    "9101,Leak,Closed,Low,No Agent,2025-03-02 10:00:00,2025-03-03 09:00:00,Hanna Roth,hanna@x.example\n"
    "9102,Invoice,Open,High,Bob Old,2025-07-01 10:00:00,,Hanna Roth,hanna@x.example\n"
)
HANNA = {"id": 3, "name": "Hanna Roth", "email": "hanna@x.example"}
TALK = [("out", True, "Old model"), ("out", False, "Send it in"), ("in", False, "Thanks")]


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def server() -> AsyncIterator[Api]:
    async with api() as running:
        yield running


@pytest_asyncio.fixture(loop_scope="module")
async def env(server: Api) -> Api:
    others = "id NOT IN (SELECT contact_id FROM crm.users WHERE contact_id IS NOT NULL)"
    for kind in ("interactions", "queries", "contacts"):
        await server.pg.sql(f"UPDATE crm.{kind} SET deleted_at = now() WHERE deleted_at IS NULL AND {others}")
    return server


async def send(env: Api, file: str | bytes, kind: str = "queries", **query: str) -> Answer:
    data = file.encode() if isinstance(file, str) else file
    return await env.ask("POST", f"/imports/{kind}", raw=data, headers={"Content-Type": "text/csv"}, **query)


async def imported(env: Api, file: str | bytes, kind: str = "queries", **query: str) -> Any:
    answer = await send(env, file, kind, **query)
    assert answer.status == 201, answer.json()
    return answer.json()


async def undone(env: Api, result: Any) -> Any:
    return (await env.ask("POST", f"/imports/{result['id']}/undo")).json()["undo"]


async def issues(env: Api, shown: str) -> list[Any]:
    return await env.pg.sql(
        f"SELECT {shown} FROM crm.queries q JOIN crm.contacts c ON c.id = contact_id WHERE q.deleted_at IS NULL"
        " ORDER BY number"
    )


async def talk(env: Api) -> list[Any]:
    return await env.pg.sql(
        "SELECT direction, internal, split_part(body, E'\\n', 1) FROM crm.interactions WHERE deleted_at IS NULL"
        " ORDER BY created_at, id"
    )


def at(text: str) -> datetime:
    return datetime.fromisoformat(f"2025-{text}Z")


def archive(**parts: str) -> bytes:
    out = io.BytesIO()
    with zipfile.ZipFile(out, "w") as packed:
        for name, text in parts.items():
            packed.writestr(f"{name}.xml", text)
    return out.getvalue()


def xml(tag: str, **children: object) -> str:
    inner = "".join("<{0}>{1}</{0}>".format(name.replace("_", "-"), value) for name, value in children.items())
    return f"<{tag}>{inner}</{tag}>"


SAID = [(3, True, "It leaks"), (5, False, "Old model"), (5, True, "Send it in"), (3, True, "Thanks")]
TIMED = [(*each, f"2025-03-02T1{hour}:00:00Z") for hour, each in enumerate(SAID)]
TICKET = {"subject": "Leak", "description": "It leaks", "created_at": "2025-03-02T11:00:00+01:00", "requester_id": 3}
USERS = f"<users>{xml('user', **HANNA)}</users>"


def zendesk(said: list[Any], status: str = "solved", **more: Any) -> str:
    comments = [{"author_id": a, "public": p, "body": b, "created_at": t, **more} for a, p, b, t in said]
    return json.dumps(TICKET | {"id": 7, "status": status, "requester": HANNA, "comments": comments}) + "\n"


COMMENTS = "".join(xml("comment", author_id=a, is_public=p, value=b, created_at=t) for a, p, b, t in TIMED)
NOTES = "".join(xml("helpdesk-note", user_id=a, private=not p, body=b, created_at=t) for a, p, b, t in TIMED[1:])
CONVERSATIONS = {
    "Zendesk JSON": zendesk(TIMED) + json.dumps(TICKET | {"id": 8, "status": "deleted"}),
    "Zendesk XML": archive(
        tickets=f"<tickets>{xml('ticket', **TICKET, nice_id=7, status_id=3, comments=COMMENTS)}</tickets>", users=USERS
    ),
    "Freshdesk XML": archive(
        Tickets0=f"<all>{xml('helpdesk-ticket', **TICKET, display_id=7, status=4, notes=NOTES)}</all>", Users0=USERS
    ),
    "a row for each message": "Ticket,Subject,Status,Requester email,Comment author,Public,Comment,Comment date\n"
    + "".join(
        f"7,Leak,Solved,hanna@x.example,{HANNA['email'] if a == 3 else 'Bob'},{p or ''},{b},{t}\n"
        for a, p, b, t in reversed(TIMED)
    ),
    "a column of types": "Ticket ID;Betreff;Status;E-Mail des Kunden;Autor;Art;Text;Datum\n"
    + "".join(
        f"7;Leak;Gelöst;hanna@x.example;{HANNA['email'] if a == 3 else 'Bob'};{'reply' if p else 'note'};{b};{t}\n"
        for a, p, b, t in TIMED
    ),
}
TABLES = {
    "Zendesk": "Id,Requester,Subject,Status,Priority,Created at,Solved at\n"
    "7,Hanna Roth,Leak,Pending,High,2025-03-24 14:30,",
    "Dynamics": workbook(
        [
            ["(Do Not Modify) Case", "Case Title", "Customer", "Priority", "Status", "Status Reason", "Created On"],
            ["a1", "Leak", "Hanna Roth", "High", "Active", "Waiting", datetime.fromisoformat("2025-03-24 14:30")],
        ]
    ),
    "SuiteCRM": "Number,Subject,Status,State,Priority,Contact Name,Date Created,Work Log\n"
    "7,Leak,Open_Pending Input,Open,P1,Hanna Roth,03/24/2025 02:30pm,",
    "Odoo": "Ticket number,Title,Stage,Priority,Contact,Created on,Kanban State\n"
    'HT7,Leak,Awaiting,2,"Nordwind, Hanna Roth",24.03.2025 14:30:00,',
    "Salesforce": "Case Number,Subject,Status,Priority,Contact Name,Date/Time Opened\n"
    '0007,Leak,Waiting on Customer,High,Hanna Roth,"3/24/2025, 7:30 AM PDT"',
    "HubSpot": "Ticket ID,Ticket name,Ticket status,Priority,Create date,Associated Contact\n"
    "7,Leak,Waiting on contact,High,2025-03-24 14:30,Hanna Roth (hanna@x.example)",
}


async def test_tickets_keep_their_dates_and_states_and_cause_no_mail(env: Api) -> None:
    file = FRESHDESK.replace(
        "No Agent", (await env.pg.sql("SELECT email FROM crm.users WHERE role = 'employee'"))[0][0]
    )
    assert ((await imported(env, file, dry_run="true"))["created"], await issues(env, "1")) == (2, [])
    assert (await send(env, file, zone="Mars")).status == 422
    notes = " ".join((await imported(env, file, zone="Europe/Berlin"))["notes"])
    assert all(text in notes for text in ("1 new contact", "as Europe/Berlin", "In 1 row, the assignee"))
    assert await issues(env, "subject, status, priority, q.created_at, resolved_at, email, assignee_id IS NULL") == [
        ("Leak", "closed", 4, at("03-02 09:00"), at("03-03 08:00"), HANNA["email"], False),
        ("Invoice", "open", 2, at("07-01 08:00"), None, HANNA["email"], True),
    ]
    assert await env.pg.sql("SELECT 1 FROM crm.outgoing_mail UNION SELECT 2 FROM crm.notifications") == []
    assert (await imported(env, file))["skipped"] == 2
    another_desk = file.replace("Leak", "Noise").replace("2025-03", "2024-03")
    assert (await imported(env, another_desk))["created"] == 1
    mixed = "Ticket ID,Subject,Email,Comment\n1,Leak,a@x.example,Mine\n1,Noise,b@x.example,Also mine\n"
    assert (await imported(env, mixed, bad_rows="skip"))["faulty"] == 2


async def test_an_issue_is_found_by_its_former_id_and_gets_no_deadline(env: Api) -> None:
    await imported(env, FRESHDESK)
    (found,) = (await env.ask("GET", "/queries", q="#9102")).json()["items"]
    changed = (await env.ask("PATCH", f"/queries/{found['id']}", {"priority": 1}, headers={"If-Match": '"1"'})).json()
    assert (changed["subject"], changed["first_response_due_at"], changed["resolution_due_at"]) == (
        "Invoice",
        None,
        None,
    )


@pytest.mark.parametrize("source", TABLES)
async def test_tables_of_other_programs(env: Api, source: str) -> None:
    await env.make("contacts", {"full_name": HANNA["name"], "email": HANNA["email"]})
    assert (await imported(env, TABLES[source]))["source"] == source
    found = await issues(env, "subject, status, priority, q.created_at, email")
    assert found == [("Leak", "waiting", 2, at("03-24 14:30"), HANNA["email"])]


@pytest.mark.parametrize("name", CONVERSATIONS)
async def test_conversations(env: Api, name: str) -> None:
    for policy in ("skip", "update"):
        await imported(env, CONVERSATIONS[name], duplicates=policy)
        found = await issues(env, "body, status, q.created_at, first_responded_at, email")
        assert found == [("It leaks", "answered", at("03-02 10:00"), at("03-02 12:00"), HANNA["email"])]
        assert await talk(env) == TALK


async def test_a_private_first_comment_is_not_the_description(env: Api) -> None:
    result = await imported(env, zendesk([(3, False, *TIMED[0][2:])], attachments=[{"file_name": "a.pdf"}]))
    assert (await issues(env, "body"), await talk(env)) == ([("",)], [("in", True, "It leaks")])
    assert "the attachments are not imported" in " ".join(result["notes"])


async def test_a_later_export_updates_the_issue_and_is_undone(env: Api) -> None:
    await imported(env, zendesk(TIMED[:2], "open"))
    for _ in range(2):
        later = await imported(env, zendesk(TIMED), duplicates="update")
        assert (await issues(env, "status"), await talk(env)) == ([("answered",)], TALK)
        await undone(env, later)
        assert (await issues(env, "status, first_responded_at"), await talk(env)) == ([("open", None)], TALK[:1])


async def test_messages_come_in_a_second_file(env: Api) -> None:
    await imported(env, "Id,CaseNumber,Subject,Description\n500A,001,Leak," + "x" * 20_001)
    assert (await issues(env, "length(body)"), await talk(env)) == ([(19_700,)], [("in", False, "x" * 301)])
    comments = "Id,ParentId,IsPublished,CommentBody\n1,500A,0,Old model\n2,500A,1,Send it in\n3,500B,1,Other\n"
    for updated in (1, 0):
        result = await imported(env, comments, bad_rows="skip")
        assert (result["updated"], result["faulty"], (await talk(env))[1:]) == (updated, 1, TALK[:2])


async def test_a_ticket_with_a_bad_row_comes_back_whole(env: Api) -> None:
    file = "Subject,Messages/Contents,Messages/Date\nLeak,A,2025-03-02\n,B,03/04/2025\nNoise,C,2025-03-01\n"
    result = await imported(env, file, bad_rows="skip")
    assert (result["created"], [fault["row"] for fault in result["faults"]]) == (1, [2, 3])
    await imported(env, (await env.ask("GET", f"/imports/{result['id']}/bad-rows.csv")).body, dates="dmy")
    assert await talk(env) == [("out", True, text) for text in "CAB"]
    assert (await imported(env, file, dates="dmy"))["created"] == 0


async def test_an_undo_never_separates_an_issue_from_its_conversation(env: Api) -> None:
    first = await imported(env, zendesk(TIMED))
    ((deleted,),) = await issues(env, "q.id")
    assert ((await undone(env, first))["deleted"], await talk(env)) == (2, [])
    second = await imported(env, zendesk(TIMED))
    ((issue, contact),) = await issues(env, "q.id::text, c.id::text")
    await env.make("interactions", {"query_id": issue, "contact_id": contact, "body": "Later", "internal": True})
    assert ((await undone(env, second))["kept"], (await talk(env))[:3]) == (2, TALK)
    await env.ask("POST", f"/queries/{deleted}/restore")
    assert len(await talk(env)) == 7


async def test_a_file_of_another_kind_is_refused_unless_the_client_insists(env: Api) -> None:
    refused = await send(env, FRESHDESK, "contacts", bad_rows="skip")
    assert (refused.status, refused.json()["fields"]) == (422, {"kind": "this file holds tickets, not contacts"})
    assert (await imported(env, FRESHDESK, "contacts", other_kind="import"))["created"] == 1


async def test_an_unknown_status_and_a_lost_date_are_questions(env: Api) -> None:
    file = (
        "Subject,From,From Email,Current Status,Priority,Raised\nJam,Pia Kalt,pia@x.example,Parked,Emergency,05/Nov/25"
    )
    refused = (await send(env, file)).json()
    assert list(refused["fields"]) == ["Current Status"]
    assert 'meanings={"Current Status": {"Parked": "?"}}' in refused["hint"]
    meanings = json.dumps({"Current Status": {"parked": "waiting"}})
    assert "dated today" in (await send(env, file, meanings=meanings)).json()["fields"]["incomplete"]
    assert await issues(env, "q.id") == []
    await imported(env, file, meanings=meanings, incomplete="import")
    await imported(env, file.replace("Raised", "Created").replace("Jam", "Leak") + " 2:05 PM")
    assert await issues(env, "c.full_name, c.email, q.status, q.priority, q.created_at::date = '2025-11-05'") == [
        ("Pia Kalt", "pia@x.example", "waiting", 1, is_dated) for is_dated in (False, True)
    ]
