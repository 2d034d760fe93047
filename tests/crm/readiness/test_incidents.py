"""Incidents with a real PostgreSQL: filing, joining, the pages' changes, the review and the export."""

from __future__ import annotations

import asyncio
import io
import json
import random
from collections.abc import AsyncIterator
from datetime import UTC, datetime, timedelta
from typing import Any
from urllib.parse import urlencode
from uuid import UUID, uuid4

import psycopg
import pytest
import pytest_asyncio
from pypdf import PdfReader

from tests.support.crm.database import EMPLOYEE, Crm, crm, customer
from tests.support.crm.statements import Answer, World, recorded, world
from tests.support.postgres.pair import pair
from tests.support.sites.incident_samples import entry, site_failure, write_plan
from tests.support.waiting import outlast
from threefold.kernel.clock import SystemClock
from threefold.kernel.errors import NotFound, Unavailable
from threefold.ui.printing.document import Document
from threefold_crm.model.crm_errors import Conflict, Invalid
from threefold_crm.model.permissions import SYSTEM
from threefold_crm.model.serving_site import OPEN_INCIDENTS, ServingSite, open_incidents
from threefold_crm.pages.readiness import incident_changes, incident_pages
from threefold_crm.pages.rendering import ENVIRONMENT
from threefold_crm.readiness.incidents import filed_timeline
from threefold_crm.readiness.outreach import outreach_messages, waves
from threefold_crm.readiness.outreach.audience import IncidentScope
from threefold_crm.readiness.outreach.texts import Text
from threefold_crm.readiness.readiness_export import Estimates, export
from threefold_crm.sql.crm_database import Database
from threefold_crm.sql.migrate import migrate

pytestmark = pytest.mark.asyncio(loop_scope="module")
FORM = {"content-type": "application/x-www-form-urlencoded"}
STANDBY_PLAN = """/plan /plan/board /plan/priorities /plan/steps /plan/agreements /plan/scripts /plan/history
    /plan/print /plan/damage /plan/damage/export.csv /api/v1/plan"""
STANDBY_TABS = """seats damage damage/export.csv?by=customer damage/assumptions damage/costs outreach outreach/counts
    outreach/progress outreach/messages/1 outreach/messages/1/recipients.csv"""


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def env() -> AsyncIterator[Crm]:
    async with crm() as running:
        await write_plan(running.database)
        yield running


@pytest_asyncio.fixture(loop_scope="module")
async def pages(env: Crm) -> AsyncIterator[World]:
    await env.pg.sql("TRUNCATE crm.incidents, crm.incident_entries CASCADE")
    async with world(env.database, EMPLOYEE) as opened:
        yield opened


def ago(minutes: float) -> datetime:
    return (datetime.now(UTC) - timedelta(minutes=minutes)).replace(microsecond=0)


async def file(env: Crm, *entries: dict[str, Any]) -> int:
    async with env.database.write(SYSTEM) as tx:
        return await filed_timeline.file_entries(tx, entries)


async def post(pages: World, path: str, **fields: object) -> Any:
    typed = {"typed_zone": "Europe/Berlin", "typed_at": datetime.now(UTC).isoformat()}
    answer = await pages.ask("POST", path, urlencode(fields | typed).encode(), headers=FORM)
    assert answer.status == 200, answer.body
    return json.loads(answer.body)


async def text(pages: World, path: str) -> str:
    answer: Answer = await pages.ask("GET", path)
    assert answer.status == 200
    return answer.body.decode()


async def review(pages: World, incident: object) -> Any:
    return json.loads(await text(pages, f"/api/v1/incidents/{incident}/review"))


async def listed(pages: World) -> list[str]:
    return [each["id"] for each in json.loads(await text(pages, "/api/v1/incidents"))["items"]]


@pytest.mark.parametrize("seed", range(4))
async def test_entries_give_the_same_review_in_any_order_and_count_once(env: Crm, pages: World, seed: int) -> None:
    incident = uuid4()
    entries = site_failure(incident, ago(10))
    arriving = entries * 2
    random.Random(seed).shuffle(arriving)
    if seed % 2:  # as from two processes
        filed = await asyncio.gather(*(file(env, each) for each in arriving))
    else:
        filed = [await file(env, each) for each in arriving]
    assert sum(filed) == len(entries)
    found = await review(pages, incident)
    assert {name: each["seconds"] for name, each in found["times"].items() if each["at"]} == {
        "detected": 6,
        "decided": 8,
        "calls_moved": 9.5,
        "restored": 14,
    }
    assert found["objectives"] == {"rto_seconds": 60, "rto_met": True, "rpo_seconds": 0, "rpo_met": True}
    assert found["lost"]["changes"] == 0
    assert [(each["text"], each["owner"]) for each in found["steps"]] == [("Call the board", "Incident lead")]


async def test_an_invalid_entry_does_not_hold_up_the_others(env: Crm, pages: World) -> None:
    incident = uuid4()
    opened = entry(incident, ago(1), "opened", "a\0b", scenario="of a later version", began_at="?", x=float("nan"))
    invalid = [opened | {"id": "7"}, opened | {"id": str(uuid4()), "at": "soon"}, {"id": str(uuid4())}]
    assert await file(env, *invalid, opened) == 1
    assert "Another disruption" in await text(pages, f"/incidents/{incident}")


async def test_a_site_that_comes_back_by_itself_restores_the_service(env: Crm, pages: World) -> None:
    incident, began = uuid4(), ago(10)
    back = entry(incident, began + timedelta(seconds=90), "note", "North answers again.", recovered="north")
    await file(env, back, *site_failure(incident, began)[:2])
    found = await review(pages, incident)
    assert (found["times"]["restored"]["seconds"], found["objectives"]["rto_met"]) == (90, False)


@pytest.mark.parametrize(
    "facts", [{"durability": "async"}, {"durability": None}, {"without_quorum": "spool"}, {"accepted_loss": True}]
)
async def test_no_loss_is_claimed_only_with_the_facts(env: Crm, pages: World, facts: dict[str, Any]) -> None:
    incident = uuid4()
    await file(env, *site_failure(incident, ago(10), **facts))
    found = await review(pages, incident)
    assert (found["lost"]["changes"], found["objectives"]["rpo_met"]) == (None, None)
    assert "Not known" in await text(pages, f"/incidents/{incident}/review")


@pytest.mark.parametrize("hand_first", [True, False])
async def test_one_disaster_has_one_page(env: Crm, pages: World, hand_first: bool) -> None:
    automatic, began = uuid4(), ago(10)
    if not hand_first:
        await file(env, *site_failure(automatic, began))
    kept = (await post(pages, "/incidents", scenario="database-down", summary="Smoke in the hall"))["id"]
    await file(env, *site_failure(automatic, began)[: 0 if not hand_first else None])
    await file(env, entry(automatic, ago(1), "note", "From the second site"))
    assert await listed(pages) == [kept]
    page = await text(pages, f"/incidents/{kept}")
    assert all(words in page for words in ("Smoke in the hall", "From the second site", "Call the board"))
    assert (await review(pages, automatic))["times"]["restored"]["seconds"] == 14
    await post(pages, f"/incidents/{kept}/resolve", anyway="true")
    estimates: Estimates = {}
    async with env.database.read() as connection:
        await export(connection, estimates)
        await file(env, entry(automatic, datetime.now(UTC), "note", "Late"))
        both = (await export(connection, estimates))["incidents"]
    assert both[0]["entries"][-1]["text"] == "Late"
    assert [(each["state"], each["duplicate_of"]) for each in both] == [("resolved", None), ("resolved", kept)]
    assert (await pages.ask("GET", f"/incidents/{both[1]['id']}")).headers["location"] == f"/incidents/{kept}"


async def test_people_join_and_separate_what_is_not_joined_automatically(env: Crm, pages: World) -> None:
    exercise = (await post(pages, "/incidents", scenario="site-lost", exercise="true"))["id"]
    attack, automatic = (await post(pages, "/incidents", scenario="attack"))["id"], uuid4()
    await file(env, *site_failure(automatic, ago(10)))
    assert len(await listed(pages)) == 3
    with pytest.raises(Conflict, match="exercise"):
        await post(pages, f"/incidents/{attack}/join", duplicate=exercise)
    await post(pages, f"/incidents/{attack}/join", duplicate=automatic)
    with pytest.raises(Conflict, match="already joined"):
        await post(pages, f"/incidents/{automatic}/join", duplicate=attack)
    assert set(await listed(pages)) == {exercise, attack}
    await post(pages, f"/incidents/{automatic}/separate")
    found = await review(pages, automatic)
    assert (found["incident"]["id"], len(found["steps"])) == (str(automatic), 1)
    await file(env, entry(automatic, ago(1), "outreach", "Started"))
    with pytest.raises(Conflict, match="customers were told"):
        await post(pages, f"/incidents/{attack}/join", duplicate=automatic)


async def test_a_request_to_move_calls_waits_until_it_is_answered(env: Crm, pages: World) -> None:
    incident = (await post(pages, "/incidents", scenario="centre-lost"))["id"]
    path = f"/incidents/{incident}"
    for ok, shown in ((False, "The last switch failed"), (True, "the second centre</span> since")):
        await post(pages, f"{path}/calls", to="second")
        assert "If this message stays, run <code>threefold plan serve" in await text(pages, path)
        async with env.database.read() as connection:
            request = (await export(connection))["incidents"][0]["entries"][-1]
        assert (request["kind"], request["data"], request["author"]) == ("calls-requested", {"to": "second"}, "Emma")
        now = datetime.now(UTC)
        await file(env, entry(incident, now, "calls", "Switch", to="second", ok=ok, request=request["id"]))
        page = await text(pages, path)
        assert shown in page
        assert "Not carried out yet" not in page
    with pytest.raises(Conflict, match="still go to the second centre"):
        await post(pages, f"{path}/resolve")
    await file(env, entry(incident, datetime.now(UTC), "calls", "Back", to="main", ok=True))
    await post(pages, f"{path}/resolve")


async def test_from_steps_to_the_review_and_its_pdf(env: Crm, pages: World) -> None:
    incident = (await post(pages, "/incidents", scenario="site-lost", title="<b>Fire</b>", began_at="2 hours ago"))[
        "id"
    ]
    path = f"/incidents/{incident}"
    step = (await post(pages, f"{path}/steps", text="Order a generator"))["id"]
    await post(pages, f"{path}/steps/{step}/owner", owner="Jörg")
    for _ in range(2):
        await post(pages, f"{path}/steps/{step}/done")
    await post(pages, f"{path}/entries", kind="decision", text="We stay at the second site")
    await post(pages, f"{path}/edit", restored_at="1 hour ago")
    with pytest.raises(Conflict, match="still open"):
        await post(pages, f"{path}/review", causes="A cable", complete="true")
    await post(pages, f"{path}/resolve")
    with pytest.raises(Conflict, match="no cause"):
        await post(pages, f"{path}/review", complete="true")
    await post(pages, f"{path}/actions", text="Replace the cables", owner="Ida", due_on="24.12.2040")
    await post(pages, f"{path}/review", causes="A cable", went_well="The calls", complete="true")
    with pytest.raises(Conflict, match="review is complete"):
        await post(pages, f"{path}/edit", title="Nothing happened")
    await env.pg.sql("UPDATE crm.plan_priorities SET rto_seconds = 86400")
    found = await review(pages, incident)
    await env.pg.sql("UPDATE crm.plan_priorities SET rto_seconds = 60")
    assert found["objectives"] == {"rto_seconds": 60, "rto_met": False, "rpo_seconds": 0, "rpo_met": None}
    assert (found["incident"]["state"], found["actions"][0]["due_on"]) == ("reviewed", "2040-12-24")
    pdf = PdfReader(io.BytesIO((await pages.ask("GET", f"{path}/report.pdf")).body))
    printed = " ".join(" ".join(page.extract_text() for page in pdf.pages).split())
    assert all(words in printed for words in ("<b>Fire</b>", "Jörg", "We stay", "A cable", "Missed", "Timeline"))
    assert printed.count("Done: Order a generator") == 1
    for shown in ("/incidents", path, f"{path}/review", f"{path}/edit", f"{path}/resolve"):
        assert "<b>Fire" not in await text(pages, shown)
    await post(pages, f"{path}/reopen")
    assert (await review(pages, incident))["times"]["resolved"]["at"] is None


async def test_an_edit_keeps_a_colleagues_change_of_another_field(pages: World) -> None:
    incident = (await post(pages, "/incidents", scenario="other", title="Old"))["id"]
    was = json.dumps({"title": "Old", "summary": ""})
    await post(pages, f"/incidents/{incident}/edit", was=was, title="New", summary="")
    await post(pages, f"/incidents/{incident}/edit", was=was, title="Old", summary="Details")
    assert (await review(pages, incident))["incident"]["title"] == "New"


@pytest.mark.parametrize(
    ("path", "fields", "wrong"),
    [
        ("edit", {"began_at": "tomorrow 9:00"}, "began_at"),
        ("edit", {"restored_at": "yesterday 9:00"}, "restored_at"),
        ("edit", {"scenario": "flood"}, "scenario"),
        ("next-update", {"next_update_at": "yesterday 9:00"}, "next_update_at"),
        ("entries", {"kind": "switch", "text": "x"}, "kind"),
        ("entries", {"kind": "note", "text": "x" * 10_001}, "text"),
        ("steps", {"text": " "}, "text"),
        ("calls", {"to": "moon"}, "to"),
    ],
)
async def test_invalid_input_names_its_field(pages: World, path: str, fields: dict[str, str], wrong: str) -> None:
    incident = (await post(pages, "/incidents", scenario="other"))["id"]
    with pytest.raises(Invalid) as raised:
        await post(pages, f"/incidents/{incident}/{path}", **fields)
    assert list(raised.value.fields) == [wrong]


async def test_scripts_have_the_customers_language_and_data(env: Crm, pages: World) -> None:
    account = await env.create("accounts", name="Berg & <Tal>")
    german = await env.contact(language="de-AT", account_id=account["id"])
    french = await env.contact(language="fr")
    case = await env.create("queries", contact_id=german["id"], subject="Rechnung {name}")
    assert (await text(pages, f"/incidents/scripts?case=queries:{case['id']}")).strip() == ""
    incident = (await post(pages, "/incidents", scenario="site-lost"))["id"]
    await post(pages, f"/incidents/{incident}/next-update", next_update_at="2040-01-05T10:00:00Z")
    beside = await text(pages, f"/incidents/scripts?case=queries:{case['id']}&zone=Europe/Berlin")
    assert "Hallo Ada von Berg &amp; &lt;Tal&gt;, zu Rechnung {name}" in beside
    assert "11:00 CET" in beside
    assert "Hello" not in beside
    assert "Hello Ada, about [issue]" in await text(pages, f"/incidents/scripts?channel=call&contact={french['id']}")
    assert "Hello [first name]" in await text(pages, "/incidents/scripts?channel=call&case=x:y&zone=../nowhere")
    with recorded() as statements:
        await text(pages, f"/records/queries/{case['id']}")
        await text(pages, "/call")
    assert statements
    assert not [each for each in statements if "incident" in each.text or "plan_" in each.text]


async def test_the_export_is_equal_for_equal_data_and_names_no_customer(env: Crm, pages: World) -> None:
    account = await env.create("accounts", name="Secret Trading")
    contact = await env.create("contacts", full_name="Greta Geheim", email="g@secret.example", account_id=account["id"])
    await env.create("queries", contact_id=contact["id"], subject="My order")
    await env.create("deals", account_id=account["id"], name="Big order", stage="won", value_cents=9_000_000)
    incident, old = uuid4(), uuid4()
    await file(env, site_failure(incident, ago(40))[0], *site_failure(old, ago(60 * 24 * 40)))
    await file(env, entry(old, ago(60 * 24 * 39), "resolved", "Resolved"))
    assert (await review(pages, old))["incident"]["state"] == "resolved"
    estimates: Estimates = {}
    async with env.database.read() as connection:
        first = await export(connection, estimates)
        quarter_hour = estimates[incident].key
        await outlast(1.1)
        uncached = await export(connection)
        with recorded() as statements:
            second = await export(connection, estimates)
    if estimates[incident].key == quarter_hour:
        assert first == uncached == second == json.loads(json.dumps(first))
        assert not [each for each in statements if "crm.deals" in each.text]
    assert [UUID(each["id"]) for each in first["incidents"]] == [incident]
    assert "Damage" in [each.title for each in Document.from_record(first["incidents"][0]["document"]).sections]
    assert not any(words in json.dumps(first) for words in ("Secret Trading", "Geheim", "secret.example"))
    assert await file(env, *first["incidents"][0]["entries"]) == 0


async def test_customers_find_nothing_of_incidents(env: Crm, pages: World) -> None:
    incident = (await post(pages, "/incidents", scenario="attack"))["id"]
    routers = (incident_pages.router, incident_changes.router, incident_pages.review_router)
    routes: list[Any] = [route for router in routers for route in router.routes if hasattr(route, "methods")]
    targets = {(min(route.methods), route.path.format(incident=incident, step=incident)) for route in routes}
    assert len(targets) > 15
    async with world(env.database, customer((await env.contact())["id"])) as portal:
        for method, path in (*targets, ("GET", "/api/v1/incidents"), ("GET", f"/api/v1/incidents/{incident}/review")):
            with pytest.raises(NotFound):
                await portal.ask(method, path)


@pytest.mark.slow
async def test_the_pages_and_the_export_work_on_a_standby() -> None:
    incident = uuid4()
    async with pair() as servers, Database(servers.dsn(), SystemClock(), size=2) as database:
        with psycopg.connect(servers.primary.dsn()) as connection:
            migrate(connection)
        await write_plan(database)
        async with database.write(SYSTEM) as tx:
            await filed_timeline.file_entries(tx, site_failure(incident, ago(10)))
            await tx.connection.execute("UPDATE crm.mail_server SET configured = true")
            await outreach_messages.start(
                tx, incident, outreach_messages.OutreachDraft((Text("en", "Notice", "Sorry"),)), IncidentScope(), 1
            )
        office = Crm(servers.primary, database)
        await office.create("queries", contact_id=(await office.contact())["id"], subject="Open")
        await waves.step(database)
        await servers.caught_up()
        servers.primary.server.kill()
        await database.watch.check()
        async with world(database, EMPLOYEE) as standby:
            for path in ("", "/scripts", *(f"/{incident}{part}" for part in ("", "/review", "/resolve", "/head"))):
                assert "North is lost" in await text(standby, f"/incidents{path}")
            for path in STANDBY_PLAN.split():
                assert (await standby.ask("GET", path)).status == 200, path
            for tab in STANDBY_TABS.split():
                assert await text(standby, f"/incidents/{incident}/{tab}")
            assert (await standby.ask("GET", f"/incidents/{incident}/report.pdf")).body.startswith(b"%PDF")
            with pytest.raises(Unavailable):
                await post(standby, f"/incidents/{incident}/entries", kind="note", text="Not now")
        async with database.read() as reader:
            assert len((await export(reader))["incidents"]) == 1
        await database.watch.close()


async def test_the_banner_is_for_employees_only(env: Crm, pages: World) -> None:
    await post(pages, "/incidents", scenario="attack", title="Ransomware")
    async with env.database.read() as connection:
        row = await (await connection.execute(b"SELECT (%b) AS incidents" % OPEN_INCIDENTS)).fetchone()
    site = ServingSite(incidents=open_incidents(row))
    banner = ENVIRONMENT.get_template("banner.html")
    for actor, shown in ((EMPLOYEE, True), (customer(uuid4()), False)):
        assert ("Ransomware" in banner.render(site=site, actor=actor, icon=str)) is shown
        assert ("Ransomware" in json.dumps(site.as_event(customer=actor.is_customer))) is shown
