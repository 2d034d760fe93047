"""Customers see an open incident that was announced to them, with a real PostgreSQL and a real SMTP server."""

from __future__ import annotations

from collections.abc import AsyncIterator

import pytest
import pytest_asyncio

from tests.support.crm.database import crm, customer
from tests.support.crm.outreach import Desk, loops, outreach_desk, text_of
from tests.support.crm.smtp_server import smtp_server
from tests.support.crm.statements import recorded, world
from threefold.kernel.clock import SystemClock
from threefold_crm.edge.serving_tasks import running_tasks
from threefold_crm.erasing import erasure
from threefold_crm.erasing.erasure_ledger import ErasureLedger
from threefold_crm.model.permissions import SYSTEM
from threefold_crm.model.record_types import RECORD_TYPES
from threefold_crm.readiness.incidents import filed_timeline, incidents, resolution
from threefold_crm.readiness.outreach import portal
from threefold_crm.records import merging
from threefold_crm.request_context import Row

pytestmark = pytest.mark.slow


@pytest_asyncio.fixture
async def desk() -> AsyncIterator[Desk]:
    async with crm() as env, outreach_desk(env) as made:
        yield made


async def notices(desk: Desk, person: Row) -> list[str]:
    async with desk.crm.database.read() as connection:
        return [row["body"] for row in await portal.notices(connection, person["id"])]


async def page(desk: Desk, person: Row, path: str = "/") -> str:
    async with world(desk.crm.database, customer(person["id"])) as pages:
        return text_of(await pages.ask("GET", path))


async def send(desk: Desk, number: int, tmp_path) -> None:
    with smtp_server() as inbox:
        async with running_tasks(loops(desk.crm.database, inbox.port, tmp_path / "journal"), SystemClock()):
            await desk.reaches("done", number)


async def test_only_told_customers_see_their_own_e_mail_while_the_incident_is_open(desk: Desk, tmp_path) -> None:
    ann, leaving, erased, dropped = told = [await desk.person(name) for name in ("Ann", "Leaving", "Erased", "Dropped")]
    opted_out, outside = await desk.person("Out", do_not_contact=True), await desk.person("Outside")
    for person in (*told, opted_out):
        await desk.crm.create("queries", contact_id=person["id"], subject="Open")
    async with desk.crm.database.write(SYSTEM) as tx:
        await incidents.change(tx, desk.incident, {"summary": "Internal summary"})
        await filed_timeline.add_entry(tx, desk.incident, "note", "Internal note")
    await desk.post("/scope", open_issues="true")
    await desk.start(subject="A <b>disruption</b>", body="Dear {first_name}, wait.")
    await desk.fill_queue()
    assert await notices(desk, ann) == []  # queued, and can still be stopped

    await send(desk, 1, tmp_path)
    for path in ("/", "/report"):
        text = await page(desk, ann, path)
        assert "A <b>disruption</b> Dear Ann, wait." in text
        assert not any(words in text for words in ("Internal", "Power failure", "Leaving"))
    assert "disruption" not in await page(desk, outside) + await page(desk, opted_out)

    await desk.start(body="Dear {first_name}, soon.")
    await send(desk, 2, tmp_path)
    await desk.crm.update("contacts", leaving, do_not_contact=True)
    async with desk.crm.database.write(SYSTEM) as tx:
        await merging.merge(tx, RECORD_TYPES["contacts"], outside["id"], dropped["id"])
        await erasure.erase(tx, erased["id"], "", ErasureLedger(tmp_path / "ledger"))
    found = [await notices(desk, person) for person in (ann, outside, leaving, erased)]
    assert found == [["Dear Ann, soon."], ["Dear Dropped, soon."], [], []]

    async with desk.crm.database.write(SYSTEM) as tx:
        await resolution.resolve(tx, desk.incident)
    assert "Dear Ann" not in await page(desk, ann)
    async with desk.crm.database.write(SYSTEM) as tx:
        await resolution.reopen(tx, desk.incident)
    assert "Dear Ann, soon." in await page(desk, ann)

    await desk.sql(_MANY_RECIPIENTS)
    await desk.sql("ANALYZE crm.outgoing_mail")
    assert await _blocks_read(desk, ann) < 100


async def _blocks_read(desk: Desk, person: Row) -> int:
    with recorded() as sent:
        await notices(desk, person)
    statement = next(each for each in sent if "outreach_messages" in each.text)
    async with desk.crm.database.read() as connection:
        explain = b"EXPLAIN (ANALYZE, BUFFERS, FORMAT JSON) " + statement.text.encode()
        plan = (await (await connection.execute(explain, statement.params)).fetchall())[0]["QUERY PLAN"][0]["Plan"]
    return plan["Shared Hit Blocks"] + plan["Shared Read Blocks"]


_MANY_RECIPIENTS = """
    INSERT INTO crm.outgoing_mail (id, purpose, to_address, to_name, author, subject, body, link, contact_id, thread,
                                   state, expires_at, outreach_id)
    SELECT gen_random_uuid(), 'outreach', n || '@example.com', '', '', 'S', 'B', '', gen_random_uuid(), '{}', 'sent',
           now(), (SELECT id FROM crm.outreach_messages WHERE number = 2) FROM generate_series(1, 20000) n
"""
