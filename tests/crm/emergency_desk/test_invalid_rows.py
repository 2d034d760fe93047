"""An invalid row is left out and counted. It removes nothing at the desk, and holds back no opt-out."""

from __future__ import annotations

from tests.support.crm.desk import Desk
from threefold.kernel.protocols.desk_protocol import FeedResult

ORDERS = "INSERT INTO orders SELECT id, id, 5, 'EUR', current_date FROM customers"
ORDERS_OF_CUSTOMERS = "SELECT count(contact_id) FROM crm.deals WHERE deleted_at IS NULL"
BLOCKED = "SELECT email FROM crm.contacts WHERE do_not_contact_source = 'feed' ORDER BY 1"


async def test_an_invalid_order_keeps_its_copy(desk: Desk) -> None:
    await desk.feed(ORDERS)
    change = """UPDATE orders SET currency = NULL WHERE id = 1; UPDATE orders SET amount = 'NaN' WHERE id = 2;
        INSERT INTO orders VALUES (3, 3, 6, 'EUR'), (NULL, 3, 6, 'EUR'), (21, 3, 1e30, 'EUR');
        UPDATE customers SET blocked = id = 1"""
    assert await desk.feed(change) == FeedResult(blocked=1, left_out=6)
    assert await desk.sql(ORDERS_OF_CUSTOMERS) == [(20,)]
    assert await desk.feed() == FeedResult()
    assert desk.link.state.left_out == 6


async def test_an_invalid_customer_stays_and_is_blocked_or_erased(desk: Desk) -> None:
    await desk.feed(f"{ORDERS}; UPDATE customers SET company = 'Nord'")
    change = """UPDATE customers SET blocked = id IN (1, 2), erased = id IN (3, 4);
        INSERT INTO customers VALUES (1, 'Twin', NULL), (3, 'Twin', NULL), (5, 'Twin', NULL),
            (50, 'New', 'n@example.com');
        INSERT INTO customers (name, email, blocked) VALUES ('New without an id', 'n@example.com', true);
        UPDATE customers SET id = NULL WHERE id IN (2, 4, 6)"""
    assert await desk.feed(change) == FeedResult(added=1, blocked=2, erased=2, orders_changed=2, left_out=10)
    assert await desk.sql(BLOCKED) == [("n@example.com",), ("p1@example.com",), ("p2@example.com",)]
    assert await desk.tables_with("Person 3x") == await desk.tables_with("Person 4x") == []
    assert await desk.sql(ORDERS_OF_CUSTOMERS) == [(18,)]
    assert await desk.sql("SELECT count(account_id) FROM crm.contacts WHERE deleted_at IS NULL") == [(18,)]


async def test_a_failure_of_the_orders_removes_none(desk: Desk) -> None:
    await desk.feed(ORDERS)
    assert await desk.feed("DROP TABLE orders; UPDATE customers SET blocked = id = 1", is_agreed=True) == FeedResult(
        blocked=1
    )
    assert await desk.sql(ORDERS_OF_CUSTOMERS) == [(20,)]


async def test_a_question_holds_back_no_block_and_no_single_erasure(desk: Desk) -> None:
    result = await desk.feed("UPDATE customers SET blocked = id = 1, erased = id = 2, id = id + 50 * (id <> 2)::int")
    assert result == FeedResult(blocked=1, erased=1, question="remove 20 of 20 customers")
    assert await desk.sql(BLOCKED) == [("p1@example.com",)]
    assert await desk.tables_with("Person 2x") == []


async def test_an_invalid_row_erases_a_customer_who_is_gone(desk: Desk) -> None:
    await desk.feed()
    await desk.crm.create("queries", contact_id=await desk.contact(3), subject="It keeps the data")
    await desk.feed("DELETE FROM customers WHERE id = 3")
    assert await desk.tables_with("Person 3x")
    twice = "INSERT INTO customers (id, erased) VALUES (3, true), (3, true)"
    assert await desk.feed(twice) == FeedResult(erased=1, left_out=2)
    assert await desk.tables_with("Person 3x") == []
