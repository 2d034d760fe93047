"""The plan through its forms and the API: entries, scripts, approval, findings, history, reminders and the PDF."""

from __future__ import annotations

import asyncio
import json
import re
from collections.abc import AsyncIterator
from datetime import UTC, date, datetime, timedelta
from typing import Any

import psycopg
import pytest
import pytest_asyncio

from tests.support.crm.database import crm
from tests.support.crm.plan_world import Office, open_office, pdf_words, words
from tests.support.waiting import pass_midnight, until
from threefold.kernel.clock import SystemClock
from threefold.ui.printing.document import Document
from threefold_crm.datalog import hash_chains
from threefold_crm.model.permissions import SYSTEM
from threefold_crm.model.serving_site import ProtectionState
from threefold_crm.readiness.incidents.incidents import planned_steps
from threefold_crm.readiness.plan import reminders
from threefold_crm.readiness.plan.approved_scripts import approved_scripts
from threefold_crm.readiness.plan.part_types import MAX_ENTRIES, PARTS, SCENARIOS
from threefold_crm.readiness.plan.plan_reading import export_plan
from threefold_crm.sample.company import load_company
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


MEMBER = {"name": "Grace", "role": "IT", "phone": "030 1234", "substitute": "Linus", "substitute_phone": "030 5678"}
SCRIPT = {"title": "Notice", "scenario": "attack", "channel": "mail", "subject": "{incident}", "body": "Dear {name}"}
AGREEMENT = {"partner": "Harbour", "terms": "Rooms", "phone": "040 1234"}
VALID: dict[str, dict[str, str]] = {
    "board": MEMBER,
    "priorities": {"name": "CRM"},
    "steps": {"scenario": "attack", "text": "Call"},
    "agreements": AGREEMENT,
    "scripts": SCRIPT,
}


def in_days(days: int) -> date:
    return datetime.now(UTC).date() + timedelta(days=days)


def value_of(page: str, name: str) -> str:
    return str(re.findall(rf'"{name}" value="(\w+)"', page)[0])


async def test_staff_read_administrators_change_and_customers_find_nothing(office: Office) -> None:
    ids = {part: office.add(part, **values) for part, values in VALID.items()}
    script = f"/plan/scripts/{ids['scripts']}"
    reads = ["/plan", "/plan/history", "/plan/print", "/api/v1/plan", script, *(f"/plan/{part}" for part in PARTS)]
    forms = [f"/plan/{part}/{end}" for part, id_ in ids.items() for end in ("new", f"{id_}/edit")]
    ends = ("", "/{}", "/{}/remove", "/{}/restore", "/{}/move")
    changes = [f"/plan/{part}{end.format(id_)}" for part, id_ in ids.items() for end in ends]
    changes += ["/plan/starter", "/plan/approve", "/plan/scripts/approve", f"{script}/approve", f"{script}/discard"]
    before = await office.sql("SELECT count(*) FROM crm.log")
    for path in reads:
        assert (office.employee.get(path).status, office.customer.get(path).status) == (200, 404), path
    for path in forms:
        assert [each.get(path).status for each in (office.ada, office.employee, office.customer)] == [200, 403, 404]
    for path in changes:
        assert [office.send(path, each, version=1).status for each in (office.employee, office.customer)] == [403, 404]
    assert await office.sql("SELECT count(*) FROM crm.log") == before
    assert "/edit" not in office.page("/plan/board", office.employee)


async def test_values_are_read_as_people_write_them(office: Office) -> None:
    office.add("board", name=" Grace ", phone="tel: +49 (0)30 1234-\u0665 ext. 7", email="Grace <GRACE@Example.com>")
    office.add("priorities", name="Telephone", rto_seconds="5 min")
    office.add("priorities", name="CRM", rto_seconds="1,5 hours", rpo_seconds="none", drilled="true")
    office.add("agreements", **AGREEMENT, ends_on="31 December 2099")
    plan = office.plan()
    assert (plan["board"][0]["name"], plan["board"][0]["email"]) == ("Grace", "grace@example.com")
    assert 'href="tel:+493012345"' in office.page("/plan/board")
    assert plan["objectives"] == {"rto_seconds": 5400, "rpo_seconds": 0}
    assert plan["agreements"][0]["ends_on"] == "2099-12-31"


@pytest.mark.parametrize(
    ("part", "wrong", "message"),
    [
        ("board", {"name": " "}, "Is required"),
        ("board", {"phone": "ask Linus"}, "Must be a telephone number"),
        ("board", {"substitute": "grace"}, "Must be another person"),
        ("board", {"role": "a\x00b"}, "control character"),
        ("priorities", {"rto_seconds": "4"}, "Must be a duration with a unit"),
        ("steps", {"scenario": "flood"}, "Must be one of"),
        ("agreements", {"seats": "101"}, "Must be from 0 to 100"),
        ("scripts", {"body": "Dear {firstname}"}, "Unknown placeholder {firstname}: did you mean {first_name}?"),
        ("scripts", {"subject": ""}, "Is required for an e-mail"),
        ("scripts", {"language": "German"}, "Must be a language code"),
    ],
)
async def test_invalid_field_is_marked(office: Office, part: str, wrong: dict[str, str], message: str) -> None:
    answer = office.send(f"/plan/{part}", **VALID[part] | wrong)
    assert answer.status == 422
    assert message in words(answer.body)
    assert "Write your plan" in office.words("/plan")
    assert await office.sql(f"SELECT count(*) FROM crm.{PARTS[part].table}") == [(0,)]


async def test_changes_have_a_history_and_a_removed_entry_comes_back(office: Office) -> None:
    grace, alan = office.add("board", **MEMBER), office.add("board", name="<b>Alan</b>")
    office.do(f"/plan/board/{grace}", **MEMBER | {"phone": "030 9999"}, version=1)
    assert office.send(f"/plan/board/{grace}", **MEMBER, version=1).status == 412
    office.do(f"/plan/board/{alan}/move", direction="up")
    office.do(f"/plan/board/{alan}/move", direction="up")
    office.do(f"/plan/board/{grace}/remove")
    assert [row["name"] for row in office.plan()["board"]] == ["<b>Alan</b>"]
    assert "<b>Alan" not in office.page("/plan/board") + office.page("/plan/history") + office.page("/plan")
    history = office.words("/plan/history")
    assert re.search(r"Ada Admin removed a board member \d+ \w+ \d{4}, \d\d:\d\d UTC Grace Restore", history)
    assert "Telephone 030 1234 030 9999" in history
    office.do(f"/plan/board/{grace}/restore")
    assert [row["id"] for row in office.plan()["board"]] == [alan, grace]


async def test_a_full_list_takes_no_further_entry(office: Office) -> None:
    await office.sql(
        "INSERT INTO crm.plan_members (id, position, name)"
        f" SELECT gen_random_uuid(), n, 'Member' FROM generate_series(1, {MAX_ENTRIES}) n"
    )
    answer = office.send("/plan/board", **MEMBER)
    assert (answer.status, answer.json()["hint"]) == (409, "remove one board member")
    assert "Next page" in office.words("/plan/history?page=5")
    assert "Next page" not in office.words("/plan/history?page=6")


async def test_approved_script_stays_in_use_while_a_draft_is_edited(office: Office) -> None:
    path = f"/plan/scripts/{office.add('scripts', **SCRIPT)}"

    async with Database(office.server.cluster.dsn(), SystemClock()) as database:

        async def in_use(channel: str = "mail") -> list[tuple[int, str]]:
            async with database.read() as connection:
                return [(row["version"], row["body"]) for row in await approved_scripts(connection, "attack", channel)]

        assert await in_use() == []
        office.do(f"{path}/approve", version=1)
        office.do(f"{path}/approve", version=1)
        office.do(path, **SCRIPT | {"body": "Hello {first_name}", "channel": "chat"}, version=1)
        assert (await in_use(), await in_use("chat")) == ([(1, "Dear {name}")], [])
        assert "Hello Maria" in office.words(path)
        assert "Hello" not in office.words("/plan/scripts", office.employee)
        assert office.send(f"{path}/approve", version=1).status == 412  # a text that the administrator has not read
        office.do(f"{path}/approve", version=2)
        assert (await in_use(), await in_use("")) == ([], [(2, "Hello {first_name}")])
        office.do(path, **SCRIPT | {"body": "A mistake"}, version=2)
        assert "A mistake" not in words(office.do(f"{path}/discard", version=3).body)
        office.do(f"{path}/remove")
        assert await in_use("") == []


async def test_starter_fills_each_scenario_once_and_keeps_own_steps(office: Office) -> None:
    office.add("steps", scenario="attack", text="Our own step", owner="Grace")
    office.do("/plan/starter")
    plan = office.plan()
    office.do("/plan/starter")
    assert office.plan() == plan
    assert {row["scenario"] for row in plan["steps"]} == set(SCENARIOS)
    assert plan["scripts"] == []
    async with Database(office.server.cluster.dsn(), SystemClock()) as database, database.read() as connection:
        assert await planned_steps(connection, "attack") == [{"text": "Our own step", "owner": "Grace"}]
    token = re.findall(r"drafts&#34;: &#34;(\w+)", office.page("/plan/scripts"))[0]
    assert office.send("/plan/scripts/approve", drafts="of other drafts").status == 412
    office.do("/plan/scripts/approve", drafts=token)
    approved = {(row["scenario"], row["channel"]) for row in office.plan()["scripts"]}
    assert approved == {(key, channel) for key in SCENARIOS for channel in ("call", "mail")}


async def test_approval_makes_a_version_and_later_changes_show(office: Office) -> None:
    def state() -> tuple[Any, ...]:
        plan = office.plan()
        return plan["version"], plan["approved_by"], plan["changed_since_approval"]

    assert office.send("/plan/approve").status == 409
    grace = office.add("board", **MEMBER)
    assert state() == (0, None, False)
    digest = value_of(office.page("/plan"), "digest")
    office.do("/plan/approve", digest=digest, note="First")
    script = office.add("scripts", **SCRIPT)
    assert state() == (1, "Ada Admin", False)  # a draft is not part of the plan
    office.do(f"/plan/board/{grace}", **MEMBER | {"phone": "030 9999"}, version=1)
    assert state() == (1, "Ada Admin", True)
    assert office.send("/plan/approve", digest=digest).status == 412
    current, first = (pdf_words(office.employee.get(f"/plan/print{end}").body) for end in ("", "?version=1"))
    assert "030 9999" in current
    assert "changes that are not approved" in current
    assert "Dear" not in current
    assert "030 1234" in first
    assert "Version 1, approved by Ada Admin" in first
    assert office.employee.get("/plan/print?version=2").status == 404
    office.do(f"/plan/board/{grace}", **MEMBER, version=2)
    assert state() == (1, "Ada Admin", False)
    office.do(f"/plan/scripts/{script}/approve", version=1)
    assert state() == (1, "Ada Admin", True)
    office.do("/plan/approve")
    assert state() == (2, "Ada Admin", False)
    assert "Ada Admin approved version 2 of the plan" in office.words("/plan/history")
    async with Database(office.server.cluster.dsn(), SystemClock()) as database, database.read() as connection:
        assert (await hash_chains.verify(connection)).broken == []


async def test_findings_name_what_is_missing_and_what_ends(office: Office) -> None:
    pass_midnight()
    office.add("board", name="Alan")
    office.do(f"/plan/scripts/{office.add('scripts', **SCRIPT)}/approve", version=1)
    for partner, days in (("Past", -1), ("Soon", 30), ("Later", 91)):
        office.add("agreements", **AGREEMENT | {"partner": partner}, ends_on=in_days(days))
    plan = office.plan()
    assert {row["partner"]: row["state"] for row in plan["agreements"]} == {
        "Past": "ended",
        "Soon": "ending",
        "Later": "valid",
    }
    assert set(plan["findings"]) == {
        *ProtectionState().finding_texts,
        "Alan has no telephone number.",
        "Alan has no substitute.",
        "The plan has no priorities.",
        "The plan has no steps.",
        f"The agreement with Past ended on {in_days(-1):%-d %b %Y}.",
        f"The agreement with Soon ends on {in_days(30):%-d %b %Y}.",
        *(f'The scenario "{label}" has no approved script.' for key, label in SCENARIOS.items() if key != "attack"),
    }
    shown = office.words("/plan/agreements", office.employee)
    assert "Past Ended" in shown
    assert "Soon Ends in 30 days" in shown


async def test_reminders_go_once_for_each_threshold_and_again_after_an_extension(
    office: Office, monkeypatch: pytest.MonkeyPatch
) -> None:
    end = in_days(1000)
    path = f"/plan/agreements/{office.add('agreements', **AGREEMENT, ends_on=end)}"

    async with Database(office.server.cluster.dsn(), SystemClock()) as database:

        async def send() -> int:
            async with database.write(SYSTEM) as tx:
                return await reminders.send_due(tx)

        async def sent_when(days_left: int) -> int:
            async def today(_: object) -> date:
                return end - timedelta(days=days_left)

            monkeypatch.setattr(reminders, "today", today)
            return sum(await asyncio.gather(send(), send()))

        days = (91, 90, 89, 31, 30, 8, 7, 0, -1, -2)
        assert [left for left in days if await sent_when(left)] == [90, 30, 7, -1]
        end += timedelta(days=365)
        office.do(path, **AGREEMENT, ends_on=end, version=1)
        assert [await sent_when(left) for left in (200, 5, 5)] == [0, 1, 0]  # skipped thresholds are not sent late
    headline = f"An agreement of the plan ends on {end:%-d %b %Y}"
    assert f"{headline} Harbour" in office.words("/notifications")
    assert "agreement" not in office.words("/notifications", office.employee)
    mails = await office.sql("SELECT to_address, subject FROM crm.outgoing_mail WHERE subject LIKE 'An agreement%'")
    assert [address for address, _ in mails] == ["ada@example.com"] * 5
    assert f"{headline}: Harbour" in [subject for _, subject in mails]


async def test_the_server_sends_a_reminder_when_it_starts(office: Office) -> None:
    office.add("agreements", **AGREEMENT | {"partner": "Lakeside"}, ends_on=in_days(5))
    office.server.kill()
    await office.server.start()
    await until(lambda: "Lakeside" in office.words("/notifications"), "reminder")


async def test_sample_company_has_a_complete_approved_plan() -> None:
    async with crm() as env:
        with psycopg.connect(env.pg.dsn()) as connection:
            load_company(connection, 7, datetime.now(UTC))
        async with env.database.read() as reader:
            plan = await export_plan(reader)
            assert await export_plan(reader) == plan == json.loads(json.dumps(plan))
        seats = await env.pg.sql("SELECT active, incident_id FROM crm.plan_seats JOIN crm.users u ON u.id = user_id")
    assert (plan["version"], plan["approved_by"], plan["changed_since_approval"]) == (1, "Ada Okafor", False)
    assert plan["findings"] == []
    assert plan["objectives"] == {"rto_seconds": 900, "rpo_seconds": 0}
    assert plan["board"][0]["substitute"] == "Emil Lindqvist, +49 30 23125 105"
    for key in SCENARIOS:
        assert plan["steps"][key]
        assert [script["channel"] for script in plan["scripts"][key]] == ["call", "mail"]
    assert len(Document.from_record(plan["document"]).sections) == 4 + len(SCENARIOS)
    assert seats == [(False, None)] * 3
