"""The desk notices its site's silence and return, and keeps the issues of that time."""

from __future__ import annotations

import csv
import io
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from uuid import uuid4

import pytest

from tests.support.crm.desk import SITE, Desk
from threefold.kernel.errors import Refused, Unavailable
from threefold.kernel.protocols.desk_protocol import SendingSite, SiteHeartbeat
from threefold_crm.emergency_desk import issues
from threefold_crm.emergency_desk.site_link import SiteLink
from threefold_crm.model.permissions import SYSTEM
from threefold_crm.readiness.incidents.incidents import open_by_hand

BEAT = SiteHeartbeat("old-host", "7/1", 3600)
RECOVERED = SiteHeartbeat("new-host", "7/2", 3600)
RESTORED = "SELECT scenario FROM crm.incidents WHERE restored_at IS NOT NULL ORDER BY 1"


async def pass_time(desk: Desk, seconds: float) -> None:
    desk.clock.ahead_s += seconds
    await desk.link.look()


async def test_the_outage_counts_from_the_silence_to_the_recovery(desk: Desk) -> None:
    await desk.link.hear(SITE, BEAT)
    async with desk.crm.database.write(SYSTEM) as tx:
        lost = await open_by_hand(tx, "site-lost")
        await open_by_hand(tx, "attack", began_at=tx.now - timedelta(microseconds=1))
        await open_by_hand(tx, "database-down", exercise=True)
    await pass_time(desk, 60)
    assert not desk.link.state.is_silent
    await pass_time(desk, 121)
    await pass_time(desk, 1)
    assert await desk.sql("SELECT id FROM crm.incidents WHERE began_at = %s", desk.link.heard_at) == [(lost["id"],)]
    assert await desk.sql("SELECT count(*) FROM crm.incident_entries WHERE kind = 'detected'") == [(2,)]

    await desk.link.hear(SITE, BEAT)
    await desk.link.hear(SITE, replace(BEAT, history="after a switch"))
    assert await desk.sql(RESTORED) == [("site-lost",)]
    await pass_time(desk, 181)
    assert await desk.sql(RESTORED) == []

    desk.link = SiteLink(desk.link.deps)
    assert desk.link.state.is_silent
    await desk.link.hear(replace(SITE, epoch=4), RECOVERED)
    assert await desk.sql(RESTORED) == [("attack",), ("site-lost",)]


async def test_the_desk_serves_one_site_and_does_not_blame_it_for_its_own_downtime(desk: Desk) -> None:
    await desk.link.hear(SITE, BEAT)
    desk.clock.ahead_s += 9000
    desk.link = SiteLink(desk.link.deps)
    await desk.link.look()
    assert not desk.link.state.is_silent
    for other in (replace(SITE, epoch=2), SendingSite("staging", 9)):
        with pytest.raises(Refused, match="another site"):
            await desk.link.hear(other, BEAT)
        with pytest.raises(Refused, match="another site"):
            await desk.feed(sender=other)
    assert (await desk.link.hear(SendingSite("new", 1, replaces=True), BEAT)).system == "new"


async def test_reports_are_saved_once_and_exported_as_text(desk: Desk, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(issues, "MAX_REPORTS_AN_HOUR", 2)
    await desk.feed("UPDATE customers SET email = 'p7@example.com' WHERE id < 7")
    sent, first = {"name": "person 7x", "email": "P7@example.com", "subject": "=1+1", "body": "Late"}, uuid4()
    async with desk.crm.database.write(SYSTEM) as tx:
        assert await issues.report(tx, first, sent) == await issues.report(tx, first, sent)
        await issues.report(tx, uuid4(), sent | {"email": "new@example.com"})
        with pytest.raises(Unavailable):
            await issues.report(tx, uuid4(), sent)
    contact = (await desk.crm.get("queries", first))["contact_id"]
    await desk.crm.create("interactions", contact_id=contact, query_id=first, body="Called back")

    async def exported(since: datetime | None) -> list[dict[str, str]]:
        async with desk.crm.database.read() as connection:
            text = b"".join([piece async for piece in issues.export(connection, since)]).decode("utf-8-sig")
        return list(csv.DictReader(io.StringIO(text)))

    known, new = await exported(None)
    assert (known["customer_id"], known["name"], known["subject"]) == ("7", "Person 7x", "'=1+1")
    assert known["conversation"].endswith("Called back")
    assert (new["customer_id"], new["email"]) == ("", "new@example.com")
    assert await exported(datetime.now(UTC)) == []
