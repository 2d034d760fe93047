"""A feed makes the desk follow the application, and never reverses an opt-out or an erasure."""

from __future__ import annotations

import hashlib
import zlib
from datetime import UTC, datetime
from pathlib import Path

import pytest

from tests.support.crm.desk import SITE, Desk
from tests.support.crm.outreach import loops, outreach_desk
from tests.support.crm.smtp_server import smtp_server
from threefold.features.desk_feed.feed_queries import choose_queries, read_feed
from threefold.kernel.errors import BadInput
from threefold.kernel.protocols.desk_protocol import FeedResult
from threefold_crm.datalog import hash_chains
from threefold_crm.edge.serving_tasks import running_tasks
from threefold_crm.emergency_desk.customer_feed import is_many
from threefold_crm.model.crm_errors import Conflict
from threefold_crm.model.permissions import SYSTEM
from threefold_crm.model.record_types import RECORD_TYPES
from threefold_crm.plugin import PLUGIN
from threefold_crm.readiness.outreach.audience import count_reachable
from threefold_crm.records.merging import merge

NEXT_TRANSACTION = "SELECT pg_snapshot_xmax(pg_current_snapshot())::text"


async def told(desk: Desk) -> int:
    async with desk.crm.database.read() as connection:
        return (await count_reachable(connection))["will_be_told"]


async def test_only_differences_are_written(desk: Desk) -> None:
    caller = await desk.crm.contact()
    before = await desk.sql(NEXT_TRANSACTION)
    assert await desk.feed() == FeedResult()
    assert await desk.sql(NEXT_TRANSACTION) == before

    orders = "INSERT INTO orders VALUES (1, 1, 10.5, 'eur', current_date), (2, 99, 7, 'USD', NULL)"
    assert await desk.feed(orders) == FeedResult(orders_changed=2)
    change = r"""UPDATE customers SET name = 'O''Neil "\." Ø', company = 'Nord' WHERE id = 1"""
    assert await desk.feed(change) == FeedResult(changed=1, orders_changed=1)
    assert await desk.sql("SELECT full_name FROM crm.contacts WHERE version > 1") == [('O\'Neil "\\." Ø',)]
    assert await desk.feed("DELETE FROM orders WHERE id = 2") == FeedResult(orders_changed=1)
    deals = """SELECT a.name, value_cents, currency, stage FROM crm.deals d JOIN crm.accounts a ON a.id = account_id
        WHERE d.deleted_at IS NULL"""
    assert await desk.sql(deals) == [("Nord", 1050, "EUR", "won")]
    assert (await desk.crm.get("contacts", caller["id"]))["version"] == 1


async def test_a_customer_who_is_gone_leaves_no_data_and_can_return(desk: Desk) -> None:
    await desk.feed("UPDATE customers SET company = name WHERE id = 1")
    first = await desk.contact(1)
    await desk.crm.create("queries", contact_id=await desk.contact(2), subject="Only the desk has this")
    assert await desk.feed("DELETE FROM customers WHERE id <= 2") == FeedResult(removed=2)
    assert await told(desk) == 18
    assert await desk.tables_with("Person 1x") == await desk.tables_with("p1@") == []
    assert "contacts" in await desk.tables_with("p2@")

    back = "INSERT INTO customers VALUES (1, 'Person 1x', 'p1@example.com', '', 'Person 1x')"
    assert await desk.feed(back) == FeedResult(added=1)
    assert await desk.contact(1) == first
    assert await desk.sql("SELECT name FROM crm.accounts WHERE deleted_at IS NULL") == [("Person 1x",)]
    async with desk.crm.database.read() as connection:
        assert (await hash_chains.verify(connection)).sound


async def test_a_notice_is_cleared_when_its_incident_is_over(desk: Desk, tmp_path: Path) -> None:
    database = desk.crm.database
    with smtp_server() as inbox:
        async with outreach_desk(desk.crm) as staff, running_tasks(loops(database, inbox.port, tmp_path), desk.clock):
            await staff.start(body="Dear {name}, we have a disruption.")
            await staff.reaches("done")
    await desk.feed("DELETE FROM customers WHERE id = 1")
    assert "outgoing_mail" in await desk.tables_with("p1@")
    await desk.sql("UPDATE crm.incidents SET state = 'resolved'")
    assert await desk.feed() == FeedResult()
    assert await desk.tables_with("Person 1x") == await desk.tables_with("p1@") == []


async def test_a_reused_id_does_not_get_the_issues_of_another_person(desk: Desk) -> None:
    former = await desk.contact(1)
    await desk.crm.create("queries", contact_id=former, subject="Private")
    change = "UPDATE customers SET name = 'New', email = 'p99@example.com' WHERE id = 1"
    assert await desk.feed(change) == FeedResult(added=1, removed=1)
    assert await desk.contact(1) == former != await desk.contact(99)


async def test_no_feed_reverses_an_opt_out(desk: Desk) -> None:
    await desk.sql("UPDATE crm.contacts SET do_not_contact = true WHERE email IN ('p1@example.com', 'p2@example.com')")
    assert await desk.feed("UPDATE customers SET blocked = id = 3") == FeedResult(blocked=1)
    await desk.feed("UPDATE customers SET blocked = false; DELETE FROM customers WHERE id = 1")
    caller = await desk.crm.create("contacts", full_name="A caller", email="p1@example.com")
    assert await told(desk) == 17
    await desk.crm.delete("contacts", caller["id"])
    await desk.feed("INSERT INTO customers VALUES (51, 'Made again', 'P1@example.com')")
    await desk.feed("UPDATE customers SET name = 'Married', email = 'new@example.com' WHERE id = 2")
    assert await told(desk) == 17

    await desk.sql("UPDATE crm.contacts SET do_not_contact = false WHERE full_name = 'Made again'")
    assert await desk.feed("UPDATE customers SET phone = '1' WHERE id = 9") == FeedResult(changed=1)
    assert await told(desk) == 18


async def test_a_feed_that_blocks_most_customers_asks_first(desk: Desk) -> None:
    assert "block 18 of 20" in (await desk.feed("UPDATE customers SET blocked = id > 2")).question
    assert await told(desk) == 20
    assert await desk.feed(is_agreed=True) == FeedResult(blocked=18)


async def test_an_employee_cannot_detach_a_contact_from_the_feed(desk: Desk) -> None:
    fed, caller = await desk.contact(1), (await desk.crm.contact())["id"]
    await desk.crm.create("queries", contact_id=caller, subject="Late")
    async with desk.crm.database.write(SYSTEM) as tx:
        with pytest.raises(Conflict, match="feed"):
            await merge(tx, RECORD_TYPES["contacts"], caller, fed)
        await merge(tx, RECORD_TYPES["contacts"], fed, caller)
    await desk.feed("DELETE FROM customers WHERE id = 1")
    await desk.crm.restore("contacts", fed)
    await desk.feed("UPDATE customers SET phone = '1' WHERE id = 9")
    assert await told(desk) == 19


async def test_no_feed_reverses_an_erasure(desk: Desk) -> None:
    await desk.erase(await desk.contact(1))
    await desk.crm.create("contacts", full_name="Person 2x", email="p2@example.com")
    assert await desk.feed("UPDATE customers SET erased = true WHERE id = 2") == FeedResult(erased=1, kept_out=1)
    for change in ("erased = false", "id = id + 50", "id = id - 50, email = 'x' || email, name = name || 'y'"):
        assert await desk.feed(f"UPDATE customers SET {change} WHERE id % 50 <= 2") == FeedResult(kept_out=2)
    assert await desk.tables_with("Person 1x") == await desk.tables_with("Person 2x") == []
    assert await told(desk) == 18


async def test_a_feed_that_removes_many_asks_first_and_only_blocks(desk: Desk) -> None:
    await desk.feed("INSERT INTO orders SELECT id, id, 5, 'EUR', current_date FROM customers")
    fed_at = desk.link.state.fed_at
    for change, words in (
        ("DELETE FROM orders", "20 of 20 orders"),
        ("UPDATE customers SET email = NULL WHERE id > 15", "5 of 20 e-mail addresses"),
        ("UPDATE customers SET erased = id > 15", "5 of 20 customers"),
        ("DELETE FROM customers WHERE id > 10; UPDATE customers SET blocked = id = 1", "10 of 20 customers"),
    ):
        assert words in (await desk.feed(change)).question
    assert (await told(desk), desk.link.state.fed_at) == (19, fed_at)
    assert await desk.feed(is_agreed=True) == FeedResult(removed=10, orders_changed=20)


@pytest.mark.parametrize(("few", "held"), [(1, 2), (3, 20), (10, 100), (1000, 100_000)])
def test_the_limits_of_many(few: int, held: int) -> None:
    assert (is_many(few, held), is_many(few + 1, held)) == (False, True)


async def test_an_empty_or_incomplete_feed_removes_no_customer(desk: Desk) -> None:
    line = b'{"of": "customers", "id": "1", "name": "Person 1x"}\n'
    for whole, body in ((b"", zlib.compress(b"")), (line * 2, zlib.compress(line)), (line, b"no zlib")):
        with pytest.raises(BadInput, match="the feed"):
            await desk.link.take_feed(SITE, hashlib.sha256(whole).hexdigest(), body, is_agreed=True)
    assert await desk.link.take_feed(SITE, "unknown", b"", is_agreed=True) is None
    assert await told(desk) == 20


async def test_the_included_crm_has_its_own_queries(desk: Desk) -> None:
    account = await desk.crm.create("accounts", name="Nord")
    buyer = await desk.crm.contact(account_id=account["id"], do_not_contact=True, phone="1", other_phones=["2", "3"])
    deal = await desk.crm.create("deals", name="Cranes", account_id=account["id"], value_cents=1250)
    await desk.crm.update("deals", deal, stage="won")
    await desk.crm.delete("contacts", await desk.contact(1))
    await desk.erase(await desk.contact(2))

    dsn = desk.crm.pg.dsn()
    queries = await choose_queries(dsn, "postgres", None, None, PLUGIN.desk_preset)
    found = await read_feed(dsn, queries, datetime.now(UTC).date())
    assert [found.counts[name] for name in ("customers", "blocked", "erased", "without_date")] == [19, 1, 1, 0]
    assert b'"phone":"1","other_phones":"2; 3"' in zlib.decompress(found.body())
    assert [(each["customer_id"], each["cents"]) for each in found.examples["orders"]] == [(str(buyer["id"]), 1250)]
