"""What a desk tells customers on its public page and in its e-mails, and how their reports reach the employees."""

from __future__ import annotations

from collections.abc import AsyncIterator
from dataclasses import dataclass, replace
from datetime import UTC, datetime, timedelta
from pathlib import Path
from urllib.parse import urlencode

import psycopg
import pytest

from tests.support.crm.desk import SITE, Desk
from tests.support.crm.mail_sender import IDENTITY, TIMING, answer
from tests.support.crm.outreach import text_of
from tests.support.crm.smtp_server import smtp_server
from tests.support.crm.statements import Answer, World, world
from threefold.kernel.clock import SystemClock
from threefold.kernel.protocols.desk_protocol import SiteHeartbeat
from threefold_crm.crm_services import DeskOffers
from threefold_crm.datalog import hash_chains
from threefold_crm.edge.crm_app import edge_migrations
from threefold_crm.emergency_desk import waiting_reports
from threefold_crm.emergency_desk.public_status import status_of
from threefold_crm.mail_out import mail_queue
from threefold_crm.mail_out.sender import MailSender
from threefold_crm.mail_out.sent_journal import SentJournal
from threefold_crm.mail_out.smtp import SmtpServer
from threefold_crm.model.crm_errors import Conflict, Forbidden, Invalid
from threefold_crm.model.customer_words import DEFAULTS, CustomerWords
from threefold_crm.model.permissions import SYSTEM, Actor, UserRole
from threefold_crm.pages.readiness.outreach_pages import translations
from threefold_crm.readiness.damage.estimate_inputs import Window, read_pools
from threefold_crm.readiness.damage.formulas import NONE
from threefold_crm.readiness.incidents.incidents import open_by_hand
from threefold_crm.readiness.outreach import texts, waves
from threefold_crm.readiness.outreach.audience import IncidentScope
from threefold_crm.sql.migrate import crm_set, migrate

REPORT = {"name": "Person 7x", "email": "p7@example.com", "subject": "No <b>parcel", "body": "Call me"}
NOON = datetime(2026, 12, 24, 12, tzinfo=UTC)


@dataclass
class Office:
    """The pages of a desk without [calls] and without a mailbox, as its administrator and its customers use them."""

    desk: Desk
    pages: World

    async def read(self, path: str) -> str:
        return text_of(await self.pages.ask("GET", path))

    async def post(self, path: str, **fields: str) -> Answer:
        headers = {"content-type": "application/x-www-form-urlencoded"}
        return await self.pages.ask("POST", path, urlencode(fields or {"empty": ""}).encode(), headers=headers)

    async def open_incident(self, scenario: str = "attack", *, exercise: bool = False) -> str:
        async with self.desk.crm.database.write(SYSTEM) as tx:
            row = await open_by_hand(tx, scenario, title="Secret title", summary="Secret note", exercise=exercise)
        return f"/incidents/{row['id']}"

    async def tell(self, incident: str, **fields: str) -> None:
        await self.desk.sql("UPDATE crm.outreach_messages SET state = 'done'")
        assert (await self.post(f"{incident}/outreach/messages", **fields)).status == 200

    async def announced(self) -> list[str]:
        async with self.desk.crm.database.write(SYSTEM) as tx:
            await waiting_reports.announce(tx)
        query = "SELECT subject FROM crm.outgoing_mail WHERE to_address = 'ada@example.com' ORDER BY created_at"
        return [subject for (subject,) in await self.desk.sql(query)]


@pytest.fixture
async def office(desk: Desk) -> AsyncIterator[Office]:
    with psycopg.connect(desk.crm.pg.dsn()) as connection:
        migrate(connection, crm_set(), edge_migrations())
    ada = await desk.crm.create("users", full_name="Ada", email="ada@example.com", role="administrator")
    await desk.sql("UPDATE crm.mail_server SET configured = true")
    async with world(desk.crm.database, Actor(UserRole.ADMINISTRATOR, user=ada["id"], name="Ada")) as pages:
        state = pages._app.state
        state.services = replace(state.services, desk=desk.link, mail_sender="Acme", offers=DeskOffers(False, False))
        yield Office(desk, pages)


async def test_reports_share_few_mails_and_wait_on_the_pages_until_they_are_answered(office: Office) -> None:
    desk, incident = office.desk, await office.open_incident()
    await desk.feed("UPDATE customers SET phone = '030 111111'")
    assert "Please enter a number" in text_of(await office.post("/help", **REPORT, phone="soon"))
    assert "Please enter a number" in text_of(await office.post("/help", **REPORT, phone="1" * 41))
    assert "Its number is 1" in text_of(await office.post("/help", **REPORT, phone="0171 222222"))
    assert "0171 222222" in await office.read("/desk/issues.csv")
    assert (await desk.crm.get("contacts", await desk.contact(7)))["phone"] == "030 111111"
    first = ["A new report waits at the emergency desk: #1 No <b>parcel"]
    assert await office.announced() == first

    for number in range(11):
        await office.post("/help", **REPORT | {"subject": f"Late {number}"})
    assert await office.announced() == first
    for _ in range(2):
        await desk.sql("UPDATE crm.desk_announced_reports SET at = at - interval '11 minutes'")
        assert await office.announced() == [*first, "11 new reports wait at the emergency desk"]

    for path in ("/desk", f"{incident}/resolve"):
        assert "12 reports of customers have no answer. #1 No <b>parcel" in await office.read(path)
    ((case,),) = await desk.sql("SELECT id FROM crm.queries WHERE number = 1")
    await answer(desk.crm, {"id": case}, channel="call")
    await desk.sql("UPDATE crm.queries SET status = 'closed' WHERE number > 2")
    with pytest.raises(Conflict, match="1 report of a customer has no answer: #2"):
        await office.post(f"{incident}/resolve")
    await office.post(f"{incident}/resolve", anyway="true")
    assert "1 report of a customer has no answer" in await office.read("/desk")


async def test_the_status_page_follows_the_day_and_shows_only_what_is_published(office: Office) -> None:
    desk = office.desk
    await desk.link.hear(SITE, SiteHeartbeat("host", "7/1", 3600))
    await office.open_incident(exercise=True)
    assert "Acme We know of no disruption For any question" in await office.read("/help")
    closed = await office.post("/help", **REPORT)
    assert (closed.status, "Call me" in text_of(closed)) == (409, True)
    desk.clock.ahead_s += 200
    await desk.link.look()
    assert "Our service may be disrupted Our systems have not answered since" in await office.read("/help")

    incident = await office.open_incident()
    await office.post(f"{incident}/next-update", next_update_at="2099-01-01T10:00:00Z")
    await office.tell(
        incident, subject="A <i>fire", body="Dear {name}, we are down. Sorry about {issue}.", publish="true"
    )
    await office.tell(incident, subject="Secret", body="Secret")
    await office.post(f"{incident}/outreach/scope", open_issues="true")
    await office.tell(incident, subject="Secret for some", body="Secret")
    page = await office.read("/help")
    assert all(
        text in page
        for text in (
            "is disrupted",
            "Next update: 2099-01-01 10:00 UTC",
            "A <i>fire Dear customer, we are down. Sorry about ….",
        )
    )
    assert "Secret" not in page
    assert "began" not in page  # an attack's start stays internal
    await office.tell(incident, subject="For some", body="Chosen", publish="true")
    await office.post(f"{incident}/outreach/messages/1/stop")
    assert "Chosen" in await office.read("/help")
    await office.post(f"{incident}/outreach/messages/4/stop")
    assert "Chosen" not in await office.read("/help")
    with pytest.raises(Invalid):
        await office.post(f"{incident}/public-text", public_text="Dear {name}")
    await office.post(f"{incident}/public-text", public_text="By hand")
    await office.post(f"{incident}/public-text", public_text="")
    assert "Our message" not in await office.read("/help")

    await office.post(f"{incident}/outreach/scope")
    await office.tell(incident, script="all-clear", publish="true")
    returning = await office.read("/help")
    assert ("Our service is returning" in returning, "Next update" in returning) == (True, False)
    await office.post(f"{incident}/resolve", anyway="true")
    last = await office.read("/help")
    assert all(text in last for text in ("The disruption is over", "Our service works again"))
    await desk.crm.pg.server.stop()
    assert await office.read("/help") == last


@pytest.mark.parametrize(
    ("hours", "silent_since", "expected"),
    [
        ({"next_update_at": -1}, None, ("open", True, 0)),
        ({"next_update_at": -2, "public_at": -1}, None, ("open", False, 1)),
        ({"next_update_at": -1, "ended_at": -2}, -5, ("restored", False, 0)),
        ({"next_update_at": -1, "public_at": -1.1}, None, ("open", False, 1)),
        ({"next_update_at": -1, "public_at": -2}, None, ("open", True, 1)),
        ({"is_open": False, "ended_at": -25, "public_at": -25}, -30, ("well", False, 0)),
        ({"ended_at": -2}, -1, ("silent", False, 0)),
        ({"is_open": False, "ended_at": -2, "public_at": -3}, None, ("resolved", False, 0)),
        ({"is_open": False, "ended_at": -2, "public_at": -2}, -1, ("silent", False, 0)),
    ],
)
def test_an_overdue_update_and_an_outdated_text(hours, silent_since, expected) -> None:
    def at(offset):
        return offset and NOON + timedelta(hours=offset)

    row = {"is_open": True, "began_at": at(-5), "public_text": "Text" if "public_at" in hours else ""}
    row |= dict.fromkeys(("ended_at", "next_update_at", "public_at")) | {key: at(value) for key, value in hours.items()}
    status = status_of([row], at(silent_since), NOON)
    assert (status.state, status.is_overdue, len(status.messages)) == expected


def test_a_published_notice_is_whole_and_has_no_detail_of_a_customer() -> None:
    body = "Hi {first_name}, do not order now. Call us on 0800 123456. Your {product} is late. Next: {next_update}."
    published = texts.for_everybody(texts.Text("en", "For {company}", body), {"next_update": "14:00"}, CustomerWords())
    assert published == "For …\n\nHi customer, do not order now. Call us on 0800 123456. Your … is late. Next: 14:00."


@pytest.mark.parametrize(
    ("scope", "numbers"),
    [
        (IncidentScope(), {1, 2, 3, 4, None}),
        (IncidentScope(cities=("Ulm",)), {1, 2}),
        (IncidentScope(open_issues=True), {1, 3}),
        (IncidentScope(cities=("Ulm",), open_issues=True), {1}),
    ],
)
async def test_the_damage_counts_each_private_customer_with_only_their_orders(desk: Desk, scope, numbers) -> None:
    """Customers 1 and 2 share the account of their city, and 3 and 4 share one with an order without a customer."""
    await desk.feed(
        "UPDATE customers SET city = 'Ulm' WHERE id < 3; INSERT INTO orders"
        " SELECT n, n, n, 'EUR', current_date - 1 FROM unnest('{1,2,3,4,99}'::int[]) n"
    )
    for number in (1, 3):
        await desk.crm.create("queries", subject="Late", contact_id=await desk.contact(number))
    now = datetime.now(UTC)
    async with desk.crm.database.read() as connection:
        pools = await read_pools(connection, Window(now.date() - timedelta(days=9), now.date(), *[now] * 4), scope)
    expected = {str(await desk.contact(number)): 100 * number for number in numbers - {None}}
    assert pools["won"]["EUR"].customers == expected | ({NONE: 9900} if None in numbers else {})


@pytest.mark.parametrize(("language", "for_english"), [("de", None), ("en", "en")])
def test_a_desk_in_another_language_suggests_no_english_text(language: str, for_english: str | None) -> None:
    scripts = [{"id": each, "title": "First notice", "language": each} for each in ("de", "en", "fr")]
    chosen = translations({"script": "de"}, scripts, CustomerWords({"language": language}))
    assert {name: script and script["id"] for name, script in chosen.items()} == {"en": for_english, "fr": "fr"}


async def test_every_text_for_customers_can_be_replaced(office: Office, tmp_path: Path) -> None:
    desk = office.desk
    for wrong in ({"language": '"><b>'}, {"thanks_text": "{numer}"}, {"send": "{name}"}, {"send": "a\0b"}):
        assert (await office.post("/desk/words", **wrong)).status == 422
    own = dict.fromkeys(DEFAULTS, "<ü>") | {"language": "de", "open_text": "{time}", "time": "{year}ü"}
    await office.post("/desk/words", **own)
    shown = [await office.pages.ask("GET", "/help"), await office.post("/help", **REPORT)]
    incident = await office.open_incident("site-lost")
    shown += [await office.post("/help", email="x", phone="x"), await office.post("/help", **REPORT)]
    shown += [await office.pages.ask("GET", f"/unsubscribe/{token}") for token in ("x", "0" * 64)]
    year = f"{datetime.now(UTC).year}ü"
    assert {word for page in shown for word in text_of(page).split()} == {"Acme", "\u2013", "<ü>", year, "Call", "me"}
    assert all(b'lang="de"' in page.body and b"<script" not in page.body for page in shown)

    await office.post("/desk/words", **own | {"footer_no_reply": "Ruft an", "footer_reply": "Antwortet"})
    ((case,),) = await desk.sql("SELECT id FROM crm.queries")
    await answer(desk.crm, {"id": case}, "Gut")
    async with desk.crm.database.write(SYSTEM) as tx:
        await mail_queue.send_receipt(tx, "queries", await desk.crm.get("queries", case))
    await office.post(f"{incident}/outreach/scope", open_issues="true")
    await office.tell(incident, script="all-clear", publish="true")
    identity = replace(IDENTITY, report_path="/help", reads_mailbox=False, subaddress=True)
    with smtp_server() as inbox:
        parts = (SystemClock(), SmtpServer("127.0.0.1", inbox.port, "none"), identity, SentJournal(tmp_path), TIMING)
        for _ in range(3):
            await waves.step(desk.crm.database)
        for is_outreach in (False, True):
            await MailSender(desk.crm.database, *parts, outreach=is_outreach).step()
        mails = await inbox.wait_for(3)
    reply, receipt, notice = (mail.get_body(("plain",)).get_content().split() for mail in mails)
    footer = ["--", "Ruft", "an", "<ü>", "https://crm.example.org/help"]
    assert (reply, receipt, notice[:-1]) == (["Gut", *footer], ["<ü>", *footer], ["<ü>", *footer, "<ü>"])
    assert " (#1) [#" in mails[0]["Subject"]
    assert (mails[0]["Reply-To"], "mailto" in mails[2]["List-Unsubscribe"]) == (None, False)
    assert "<ü>" not in mails[2].get_body(("html",)).get_content()

    async with desk.crm.database.read() as connection:
        assert (await hash_chains.verify(connection)).sound
    assert "version 3" in await office.read("/admin/audit/changes")

    office.pages.actor = replace(office.pages.actor, role=UserRole.EMPLOYEE)
    with pytest.raises(Forbidden):
        await office.post("/desk/words")


async def test_what_is_not_set_up_is_not_offered(office: Office) -> None:
    await office.post("/plan/starter")
    incident = await office.open_incident()
    paths = ("/plan/steps", "/incidents", incident, f"{incident}/review", f"{incident}/resolve", "/desk")
    seen = " ".join([await office.read(path) for path in paths]).lower()
    missing = ("the calls", "second centre", "calls moved", "seats", "incoming mail", "plan serve")
    assert [words for words in (*missing, "board", "outreach", "feed") if words in seen] == []
    with pytest.raises(Conflict):
        await office.post(f"{incident}/calls", to="second")
