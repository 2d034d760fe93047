"""Outreach through its pages, with a real PostgreSQL and a real SMTP server."""

from __future__ import annotations

import asyncio
import re
import threading
from collections.abc import AsyncIterator
from dataclasses import replace
from datetime import UTC, datetime
from functools import partial
from html import unescape
from urllib.parse import unquote
from uuid import uuid4

import psycopg
import pytest
import pytest_asyncio
from psycopg.conninfo import make_conninfo

from tests.support.crm.database import Crm, customer
from tests.support.crm.mail_samples import OWN, delivery_report, message
from tests.support.crm.mail_sender import answer, new_case
from tests.support.crm.outreach import TEXT, Desk, idle_rounds, loops, outreach_desk, text_of
from tests.support.crm.smtp_server import SmtpInbox, smtp_server
from tests.support.crm.statements import world
from tests.support.ports import free_port
from tests.support.postgres.cluster import Cluster, cluster
from tests.support.sites.incident_samples import site_failure
from tests.support.waiting import HANG_S, until
from threefold.kernel.clock import SystemClock
from threefold.kernel.errors import NotFound, Unavailable
from threefold_crm.edge.serving_tasks import running_tasks
from threefold_crm.erasing import erasure
from threefold_crm.erasing.erasure_ledger import ErasureLedger
from threefold_crm.mail_in import filing, parser
from threefold_crm.mail_out import attempts, outreach_mail
from threefold_crm.model.crm_errors import Conflict
from threefold_crm.model.permissions import SYSTEM
from threefold_crm.model.record_types import RECORD_TYPES
from threefold_crm.readiness.incidents import filed_timeline, resolution
from threefold_crm.readiness.outreach import audience, results
from threefold_crm.readiness.outreach import audience as scopes
from threefold_crm.readiness.plan import starter
from threefold_crm.records import merging
from threefold_crm.sql.crm_database import Database
from threefold_crm.sql.migrate import migrate

pytestmark = [pytest.mark.slow, pytest.mark.asyncio(loop_scope="module")]


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def server() -> AsyncIterator[Cluster]:
    async with cluster(18) as pg:
        await pg.sql("CREATE DATABASE empty_crm TEMPLATE postgres")
        with psycopg.connect(make_conninfo(pg.dsn(), dbname="empty_crm")) as connection:
            migrate(connection)
        yield pg


@pytest_asyncio.fixture(loop_scope="module")
async def desk(server: Cluster) -> AsyncIterator[Desk]:
    name = f"crm_{uuid4().hex}"
    await server.sql(f"CREATE DATABASE {name} TEMPLATE empty_crm")
    await server.sql("UPDATE crm.mail_server SET origins = DEFAULT", dbname=name)  # a copy would hold its mail
    async with (
        Database(make_conninfo(server.dsn(), dbname=name), SystemClock()) as database,
        outreach_desk(Crm(server, database)) as made,
    ):
        yield made


@pytest.fixture
def inbox():
    with smtp_server() as running:
        yield running


@pytest.fixture
def sending(desk: Desk, inbox: SmtpInbox, tmp_path):
    """Runs the loops of two CRM processes."""

    def run(allowed=lambda: True, port=inbox.port):
        both = [each for name in ("a", "b") for each in loops(desk.crm.database, port, tmp_path / name, allowed)]
        return running_tasks(both, SystemClock())

    return run


def told(inbox: SmtpInbox) -> list[str]:
    return [each.recipients[0].partition("@")[0].lower() for each in inbox.received]


def body_of(mail) -> str:
    return mail.get_body(("plain",)).get_content()


async def receive(desk: Desk, raw: bytes) -> filing.Filed:
    async with desk.crm.database.write(SYSTEM) as tx:
        return await filing.file(tx, parser.parse(raw), datetime.now(UTC), [OWN])


async def approved_script(desk: Desk, language: str, title: str, body: str) -> str:
    id_ = uuid4()
    await desk.sql(
        "WITH s AS (INSERT INTO crm.plan_scripts (id, scenario, channel, language, title, subject, body)"
        " VALUES (%s, 'site-lost', 'mail', %s, %s, %s, 'a draft') RETURNING *)"
        " INSERT INTO crm.plan_script_versions (id, script_id, number, scenario, channel, language, title, subject,"
        " body, approved_by)"
        " SELECT gen_random_uuid(), id, 1, scenario, channel, language, title, subject, %s, 'A' FROM s",
        *(id_, language, title, title, body),
    )
    return str(id_)


async def test_the_scope_selects_by_product_place_and_open_issues(desk: Desk) -> None:
    create = desk.crm.create
    printer = await create("products", name="Label Printer", sku="LP-1", price_cents=1)
    munich = await create("accounts", name="M", country="DE", city="München")
    vienna = await create("accounts", name="V", country="AT", city="Wien")
    ann, bob = await desk.person("Ann", account_id=munich["id"]), await desk.person("Bob", account_id=munich["id"])
    await desk.person("Cem", account_id=vienna["id"])
    dan, eve = await desk.person("Dan"), await desk.person("Eve")
    await create("affiliations", contact_id=dan["id"], account_id=vienna["id"])
    await create("requests", contact_id=ann["id"], kind="repair", subject="Open", product_id=printer["id"])
    closed = await create("queries", contact_id=eve["id"], subject="Closed", product_id=printer["id"])
    await desk.crm.update("queries", closed, status="closed")
    await create("queries", contact_id=dan["id"], subject="Without a product")
    await create("deals", name="20 x label printer", account_id=vienna["id"])
    await create("deals", name="LP-10 toner", account_id=munich["id"], contact_id=bob["id"])
    for fields, contacts, accounts in (
        ({}, "Ann Bob Cem Dan Eve", "M V"),
        ({"product": printer["id"]}, "Ann Cem Eve", "M V"),
        ({"products": "lp-1", "open_issues": "true"}, "Ann", "M"),
        ({"open_issues": "true"}, "Ann Dan", "M"),
        ({"countries": "Österreich; ch"}, "Cem Dan", "V"),
        ({"cities": " munchen ", "product": printer["id"]}, "Ann", "M"),
    ):
        assert (await desk.post("/scope", **fields)).status == 200
        async with desk.crm.database.read() as connection:
            scope = await scopes.scope_of(connection, desk.incident)
            for column, table, select, expected in (
                ("full_name", "contacts", scopes.contacts_sql(scope), contacts),
                ("name", "accounts", scopes.accounts_sql(scope), accounts),
            ):
                query = f"SELECT {column} AS name FROM crm.{table} JOIN ({select}) s USING (id) ORDER BY 1"
                rows = await (await connection.execute(query.encode(), scope.parameters)).fetchall()
                assert " ".join(row["name"] for row in rows) == expected, fields
    refused = await desk.post("/scope", cities="Münhcen", countries="Atlantis", products="\0x")
    assert refused.status == 422
    assert all(
        words in text_of(refused) for words in ("no account is in “Münhcen”", "“Atlantis” must be", "no product")
    )


async def test_waves_go_by_priority_in_the_customers_language(desk: Desk, inbox, sending) -> None:
    account = await desk.crm.create("accounts", name="Keller & Co")
    await desk.person("Rest", language="fr")
    await desk.person("Twin", email="URGENT@example.com")
    await desk.person("Out", do_not_contact=True)
    await desk.person("Shared", email="OUT@example.com", consent_mail=True)
    await desk.person("Caller", email="")
    await desk.crm.delete("contacts", (await desk.person("Gone"))["id"])
    dealer, urgent = (
        await desk.person("Dealer", language="de-AT"),
        await desk.person("Urgent", account_id=account["id"]),
    )
    await desk.crm.create("deals", name="A deal", account_id=account["id"], contact_id=dealer["id"])
    await desk.crm.create("queries", contact_id=urgent["id"], subject="<b>{name}</b>", priority=1)
    script = await approved_script(desk, "en", "Notice", "Dear {name} of {company}: {issue}. Next: {next_update}")
    await approved_script(desk, "de", "Hinweis", "Hallo {first_name}, {incident}.")
    assert " selected>Notice (en, approved version 1)" in (await desk.get()).body.decode()
    assert "no future time" in text_of(await desk.post("/messages", script=script))
    await desk.sql("UPDATE crm.incidents SET next_update_at = '2100-01-02 03:04Z'")

    preview = text_of(await desk.post("/preview", script=script))
    assert "Affected 7 Will be told 3 Opted out 2 No address 1 Same address as another 1" in preview
    expected = "Dear Urgent of Keller & Co: <b>{name}</b>. Next: 2100-01-02 03:04 UTC"
    assert expected in preview
    assert "Hallo Dealer, Power failure." in preview
    async with desk.crm.database.read() as connection:
        assert (await audience.count_reachable(connection))["will_be_told"] == 3
    async with sending():
        await desk.post("/test", script=script)
        assert {each["Subject"] for each in await inbox.wait_for(2)} == {"[Test] Notice", "[Test] Hinweis"}
        assert told(inbox) == ["emma", "emma"]
        inbox.received.clear()
        await desk.start(script=script, waves="release")
        for wave in (2, 3):
            await desk.reaches("held")
            await idle_rounds()
            assert len(inbox.received) == wave - 1
            if wave == 3:
                with pytest.raises(Conflict):
                    await desk.post("/messages/1/release", wave=2)
            await desk.post("/messages/1/release", wave=wave)
        await desk.reaches("done")
    assert told(inbox) == ["urgent", "dealer", "rest"]
    first, second, _ = await inbox.wait_for(3)
    assert body_of(first).startswith(expected)
    assert second["Subject"] == "Hinweis"
    assert (first["Auto-Submitted"], first["List-Unsubscribe-Post"]) == ("auto-generated", "List-Unsubscribe=One-Click")
    assert {name: row["reason"] for name, row in (await desk.recipients()).items() if row["state"] == "left_out"} == {
        "Twin": attempts.SAME_ADDRESS,
        "Out": attempts.OPTED_OUT,
        "Shared": attempts.OPTED_OUT,
        "Caller": attempts.NO_ADDRESS,
    }
    entries = [each for each in await desk.timeline() if re.search(r"group \d", each)]
    assert [each[11:24] for each in entries] == [f"group {n} {what}" for n in "123" for what in ("start", "ended")]
    assert entries[-1] == "Message 1: group 3 ended: 1 sent, 0 failed, 4 left out."
    assert expected in text_of(await desk.pages.ask("GET", f"/records/contacts/{urgent['id']}"))


async def test_changes_after_queueing_are_checked_when_sending(desk: Desk, inbox, sending, tmp_path) -> None:
    names = ("Out", "Shared", "Deleted", "Erased", "Kept", "Dropped", "Moved", "Target", "First")
    people = {name: await desk.person(name) for name in names}
    await desk.person("Second", email="first@example.com")
    await desk.start()
    await desk.fill_queue()
    assert len(await desk.sql("SELECT FROM crm.outgoing_mail WHERE state = 'waiting'")) == len(names)
    await desk.crm.update("contacts", people["Out"], do_not_contact=True)
    other = await desk.person("Other", email="SHARED@example.com", do_not_contact=True)
    for deleted in (other, people["Deleted"], people["First"]):
        await desk.crm.delete("contacts", deleted["id"])
    await desk.crm.update("contacts", people["Moved"], email="Target@example.com")
    async with desk.crm.database.write(SYSTEM) as tx:
        await merging.merge(tx, RECORD_TYPES["contacts"], people["Kept"]["id"], people["Dropped"]["id"])
        await erasure.erase(tx, people["Erased"]["id"], "", ErasureLedger(tmp_path / "ledger"))
    async with sending():
        await desk.reaches("done")
        cancelled = await desk.sql("SELECT id FROM crm.outgoing_mail WHERE state = 'cancelled' AND to_name <> 'First'")
        assert len(cancelled) == 5
        for mail in cancelled:
            with pytest.raises(Conflict, match="not sent again"):
                await desk.pages.ask("POST", f"/mail/outgoing/{mail['id']}/again")
    assert sorted(told(inbox)) == ["first", "kept", "target"]
    assert (await desk.recipients())["Second"]["state"] == "sent"


async def test_a_merge_after_sending_and_an_opt_out_during_the_transfer(desk: Desk, inbox, sending) -> None:
    early, late, last = [await desk.person(name) for name in ("Early", "Late", "Last")]
    await desk.crm.create("queries", contact_id=early["id"], subject="Open")
    await desk.start(waves="release")
    arrived, go_on = threading.Event(), threading.Event()
    async with sending():
        await desk.reaches("held")
        async with desk.crm.database.write(SYSTEM) as tx:
            await merging.merge(tx, RECORD_TYPES["contacts"], late["id"], early["id"])
        inbox.at_recipient = lambda _: (arrived.set(), go_on.wait(HANG_S), None)[2]
        await desk.post("/messages/1/release")
        assert await asyncio.to_thread(arrived.wait, 30)
        await desk.crm.update("contacts", last, do_not_contact=True)
        go_on.set()
        await desk.reaches("done")
    assert told(inbox) == ["early"]


async def test_double_clicks_a_wider_scope_and_an_all_clear(desk: Desk, inbox, sending) -> None:
    ann = await desk.person("Ann")
    await desk.person("Twin", email="ANN@example.com")
    await desk.person("Bob")
    issue = await desk.crm.create("queries", contact_id=ann["id"], subject="Open")
    await desk.post("/scope", open_issues="true")
    assert "changed since the preview" in text_of(await desk.post("/messages", **TEXT, previewed="other"))
    await asyncio.gather(desk.start(number=1), desk.start(number=1))
    with pytest.raises(Conflict, match="message 1 is not finished"):
        await desk.start(subject="Too early")
    async with desk.crm.database.write(SYSTEM) as tx:
        with pytest.raises(Conflict, match="still being sent"):
            await resolution.resolve(tx, desk.incident)
        await resolution.resolve(tx, desk.incident, anyway=True)
        await tx.connection.execute("UPDATE crm.incidents SET causes = 'A cable'")
        with pytest.raises(Conflict, match="still being sent"):
            await resolution.complete_review(tx, desk.incident)
    async with sending():
        await desk.reaches("done")
        await desk.start(number=1)
        await desk.post("/scope")
        assert "Already addressed 1 Not yet told 1" in text_of(await desk.get("/counts"))
        await asyncio.gather(desk.post("/messages/1/extend"), desk.post("/messages/1/extend"))
        await desk.reaches("done")
        assert told(inbox) == ["ann", "bob"]
        await desk.crm.update("queries", issue, status="closed")
        await desk.post("/scope", open_issues="true")
        await desk.person("New")
        await desk.start(subject="All clear")
        await desk.reaches("done", 2)
    assert sorted(told(inbox)[2:]) == ["ann", "bob"]
    async with desk.crm.database.read() as connection:
        figures, section = [await read(connection, desk.incident) for read in (results.figures, results.section)]
        assert await resolution.closing_warnings(connection, desk.incident) == []
    assert (figures["sent"], figures["customers"], figures["sending"]) == (4, 2, False)
    assert figures["first_sent_at"] < figures["last_told_at"] < figures["last_sent_at"]
    assert "1. Notice: Power failure" in repr(section)
    assert not re.search("Ann|example.com", repr(section))


async def test_the_limit_holds_after_an_outage_and_answers_pass(desk: Desk, inbox, sending) -> None:
    await desk.crowd(12)
    await desk.start()
    await desk.fill_queue()
    async with sending(port=free_port()):
        await until(partial(desk.sql, "SELECT FROM crm.mail_server WHERE error <> ''"), "no outage is noticed")
        assert "connection refused" in text_of(await desk.get("/progress"))
    await desk.post("/messages/1/pause")
    await desk.post("/messages/1/continue", per_minute="5")
    case = await new_case(desk.crm)
    async with sending():
        await inbox.wait_for(5)
        await answer(desk.crm, case)
        await inbox.wait_for(6)
        await desk.sql("UPDATE crm.outreach_attempts SET at = at - interval '50 s'")
        await idle_rounds()
        assert told(inbox)[5:] == ["carla"]
        await desk.sql("UPDATE crm.outreach_attempts SET at = at - interval '10 s'")
        await inbox.wait_for(11)
        await idle_rounds()
    assert len(inbox.received) == 11


async def test_an_answer_does_not_wait_for_slow_outreach(desk: Desk, inbox, sending) -> None:
    await desk.crowd(5)
    await desk.start()
    go_on = threading.Event()
    inbox.at_message = lambda mail: (mail.recipients == ["carla@example.com"] or go_on.wait(HANG_S), None)[1]
    async with sending():
        busy = "SELECT FROM crm.outgoing_mail WHERE state = 'sending' HAVING count(*) = 2"
        await until(partial(desk.sql, busy), "the senders are not busy")
        await answer(desk.crm, await new_case(desk.crm))
        await inbox.wait_for(1)
        assert told(inbox) == ["carla"]
        go_on.set()


async def test_read_only_mode_pause_and_stop_hold_back_queued_mail(desk: Desk, inbox, sending) -> None:
    await desk.crowd(55)
    await desk.start()
    await desk.fill_queue()
    async with sending(allowed=lambda: False):
        await idle_rounds()
    await desk.post("/messages/1/pause")
    async with sending():
        await idle_rounds()
        assert inbox.received == []
        await desk.post("/messages/1/continue")
        await inbox.wait_for(3)
        await desk.post("/messages/1/stop")
        claimed = len(await desk.sql("SELECT FROM crm.outgoing_mail WHERE state IN ('sending', 'sent')"))
        await idle_rounds()
        assert len(await inbox.wait_for(claimed)) == claimed < 55
        assert sum(row["reason"] == attempts.STOPPED for row in (await desk.recipients()).values()) == 55 - claimed
        await desk.post("/messages/1/extend")
        await desk.reaches("done")
    assert len(set(told(inbox))) == len(inbox.received) == 55
    seen, path = [], "/messages/1?state=sent"
    while path:
        page = (await desk.get(path)).body.decode()
        seen += re.findall(r">(Customer \d+)<", page)
        following = re.search(r'href="[^"]*/outreach([^"]+)" rel="next"', page)
        path = unescape(following[1]) if following else ""
    assert len(set(seen)) == len(seen) == 55


async def test_replies_bounces_opt_outs_and_erasure(desk: Desk, inbox, sending, tmp_path) -> None:
    names = ("Replier", "Plain", "Away", "Bounced", "Refused", "Later", "Word", "Mailto", "Link")
    people = {name: await desk.person(name) for name in names}
    await desk.person("=1+1", email="")
    inbox.at_recipient = {"refused@example.com": "550 no such user", "later@example.com": "450 try later"}.get
    await desk.start()
    async with sending():
        await desk.reaches("done")
    sent = {name: each.message for name, each in zip(told(inbox), inbox.received, strict=True)}

    def reply(name: str, text: str, **headers) -> bytes:
        given = {"subject": "Re: Notice: Power failure", "In_Reply_To": sent[name]["Message-ID"], **headers}
        return message(text, sender=f"{name}@example.com", **given)

    assert (await receive(desk, reply("replier", "Stop the delivery, please."))).outcome == "issue"
    await receive(desk, reply("plain", "When?", In_Reply_To=None))
    await receive(desk, reply("away", "I am on holiday.", Auto_Submitted="auto-replied"))
    await receive(desk, delivery_report(sent["bounced"]["Message-ID"], "bounced@example.com"))
    assert (await receive(desk, reply("word", "Unsubscribe!\n\n> Dear Word"))).category == "opt-out"
    subject = unquote(re.search(r"subject=([^>]+)", sent["mailto"]["List-Unsubscribe"])[1])
    await receive(desk, reply("mailto", "", subject=subject, In_Reply_To=None, Auto_Submitted="auto-generated"))
    token = re.search(r"https://crm.example.org/unsubscribe/(\w+)", body_of(sent["link"]))[1]
    assert not await outreach_mail.opt_out_by_link(desk.crm.database, lambda: True, token[:32] + "0" * 32)
    with pytest.raises(Unavailable):
        await outreach_mail.opt_out_by_link(desk.crm.database, lambda: False, token)
    assert await outreach_mail.opt_out_by_link(desk.crm.database, lambda: True, token)
    opted_out = await desk.sql("SELECT full_name FROM crm.contacts WHERE do_not_contact ORDER BY 1")
    assert [row["full_name"] for row in opted_out] == ["Link", "Mailto", "Word"]
    assert {name: row["state"] for name, row in (await desk.recipients()).items()} == {
        **dict.fromkeys(("Replier", "Plain"), "answered"),
        **dict.fromkeys(("Away", "Word", "Mailto", "Link"), "sent"),
        **dict.fromkeys(("Bounced", "Refused"), "failed"),
        "Later": "waiting",
        "'=1+1": "left_out",
    }
    assert "Waiting 1 Sent 6 Answered 2 Failed or bounced 2 Left out 1" in text_of(await desk.get())

    await desk.start(subject="All clear")
    assert (await desk.recipients())["Later"]["reason"] == attempts.REPLACED
    for mail in await desk.sql("SELECT id FROM crm.outgoing_mail WHERE to_name IN ('Later', 'Refused')"):
        with pytest.raises(Conflict, match=attempts.REPLACED):
            await desk.pages.ask("POST", f"/mail/outgoing/{mail['id']}/again")
    await desk.fill_queue()
    async with desk.crm.database.write(SYSTEM) as tx:
        await erasure.erase(tx, people["Replier"]["id"], "", ErasureLedger(tmp_path / "ledger"))
    for table in await desk.sql("SELECT tablename FROM pg_tables WHERE schemaname = 'crm'"):
        assert not await desk.sql(f"SELECT FROM crm.{table['tablename']} t WHERE t::text ILIKE %s", "%replier%"), table
    assert (await desk.recipients())[erasure.NAME]["reason"] == attempts.ERASED


async def test_an_opt_out_survives_a_merge_and_its_undo(desk: Desk, inbox, sending) -> None:
    ann, out = await desk.person("Ann"), await desk.person("Out", do_not_contact=True)
    kept = [await desk.person(name) for name in ("Work", "Home")]
    await desk.person("Shared", email="out@example.com")

    async def merged(keep, drop):
        async with desk.crm.database.write(SYSTEM) as tx:
            return await merging.merge(tx, RECORD_TYPES["contacts"], keep["id"], drop["id"])

    await merged(kept[1], out)
    await desk.start()
    async with sending():
        await desk.reaches("done")
        assert sorted(told(inbox)) == ["ann", "work"]
        merge_id = await merged(kept[0], ann)
        token = re.search(r"/unsubscribe/(\w+)", body_of(inbox.received[told(inbox).index("ann")].message))[1]
        assert await outreach_mail.opt_out_by_link(desk.crm.database, lambda: True, token)
        async with desk.crm.database.write(SYSTEM) as tx:
            await merging.undo(tx, merge_id)
        await desk.start(subject="All clear")
        await desk.reaches("done", 2)
    assert told(inbox)[2:] == []


async def test_the_loops_end_when_cancelled_during_a_commit(desk: Desk, tmp_path) -> None:
    await desk.crowd(3)
    await desk.start()
    for loop in loops(desk.crm.database, free_port(), tmp_path)[::-1][:2]:
        task = asyncio.ensure_future(loop())
        # Two turns of the event loop after the commit, its waiter has the result and has not run yet.
        later = asyncio.get_running_loop().call_soon
        desk.crm.database.after_commit[:] = [lambda _, task=task, later=later: later(later, task.cancel)]
        await asyncio.wait([task], timeout=HANG_S)
        assert task.cancelled()
        desk.crm.database.after_commit.clear()
        await desk.fill_queue()


async def test_the_automatic_title_of_an_incident_reaches_no_customer(desk: Desk) -> None:
    await desk.person("Ann")
    desk = replace(desk, incident=uuid4())
    async with desk.crm.database.write(SYSTEM) as tx:
        await filed_timeline.file_entries(tx, site_failure(desk.incident, datetime(2020, 1, 1, tzinfo=UTC)))
    assert "{incident}" not in repr(starter.scripts_of("site-lost"))
    assert "was written for your staff" in text_of(await desk.post("/messages", **TEXT))
    await desk.sql("UPDATE crm.incidents SET title = 'Fire'")
    previewed = re.search(r'"previewed" value="(\w+)"', (await desk.post("/preview", **TEXT)).body.decode())[1]
    await desk.sql("UPDATE crm.incidents SET title = 'Fire in rack 3'")
    assert "changed since the preview" in text_of(await desk.post("/messages", **TEXT, previewed=previewed))
    await desk.start()


async def test_refusals(desk: Desk) -> None:
    contact = await desk.person("Ann")
    for wrong, words in (
        ({"body": "Dear {nmae}"}, "did you mean {name}"),
        ({"subject": " "}, "is required"),
        ({"body": "a\0b"}, "control character"),
        ({"per_minute": "0"}, "from 1 to 6,000"),
        ({"script": "x"}, "Script not found"),
    ):
        refused = await desk.post("/messages", **TEXT | wrong)
        assert refused.status == 422
        assert words in text_of(refused)
    await desk.sql("UPDATE crm.mail_server SET configured = false")
    with pytest.raises(Conflict, match="no mail server"):
        await desk.start()
    for change, words in (("state = 'reviewed'", "review is complete"), ("exercise = true", "exercise")):
        await desk.sql(f"UPDATE crm.incidents SET {change}")
        with pytest.raises(Conflict, match=words):
            await desk.start()
    async with world(desk.crm.database, customer(contact["id"])) as pages:
        outside = replace(desk, pages=pages)
        for path in ("", "/progress", "/counts", "/messages/1", "/messages/1/recipients.csv"):
            with pytest.raises(NotFound, match="page not found"):
                await outside.get(path)
        for path in ("/scope", "/preview", "/test", "/messages", "/messages/1/stop"):
            with pytest.raises(NotFound, match="page not found"):
                await outside.post(path, **TEXT)
