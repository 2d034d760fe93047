"""A company and an outage whose damage can be computed by hand.

The outage lasts from 08:00 to 16:00. In the 100 days (2,400 hours) up to that day, Acme bought for € 240,000, Bolt for
€ 60,000 and Cask for $ 48,000. Acme has three issues about the Router (€ 500) and one about the Backup ($ 200).
Three issues are late because of the outage: one about each product, and one of Dora, who has no account.
"""

from __future__ import annotations

from datetime import UTC, datetime, timedelta
from typing import Any
from uuid import UUID, uuid4

import psycopg
from psycopg import sql

from threefold_crm.readiness.incidents import filed_timeline
from threefold_crm.request_context import Tx

BEGAN = datetime(2025, 3, 10, 8, tzinfo=UTC)  # a Monday


def at(hours: float) -> datetime:
    """A time after the beginning of the outage."""
    return BEGAN + timedelta(hours=hours)


def insert(connection: psycopg.Connection[Any], table: str, **values: Any) -> UUID:
    id_ = uuid4()
    names = sql.SQL(", ").join(map(sql.Identifier, ["id", *values]))
    places = sql.SQL(", ").join(sql.Placeholder() * (len(values) + 1))
    statement = sql.SQL("INSERT INTO {} ({}) VALUES ({})").format(sql.Identifier("crm", table), names, places)
    connection.execute(statement, [id_, *values.values()])
    return id_


def load(dsn: str) -> dict[str, UUID]:
    """Returns the ids by name. The incident is open, and its service is restored."""
    with psycopg.connect(dsn) as connection:
        ids = {
            name: insert(connection, "accounts", name=name, country=country)
            for name, country in (("Acme", "DE"), ("Bolt", "FR"), ("=Cask", "US"))
        }
        for name, account in (("Anna Acme", ids["Acme"]), ("Bert Bolt", ids["Bolt"]), ("Dora Dunn", None)):
            ids[name] = insert(
                connection, "contacts", full_name=name, email=f"{name[:4]}@x.example", account_id=account
            )
        for name, cents, currency in (("Router", 500_00, "EUR"), ("Backup", 200_00, "USD")):
            ids[name] = insert(connection, "products", name=name, sku=name, price_cents=cents, currency=currency)
        _deals(connection, ids)
        _issues(connection, ids)
        times = {"began_at": BEGAN, "restored_at": at(8)}
        ids["incident"] = insert(connection, "incidents", title="Fire", scenario="site-lost", **times)
    return ids


async def resolve(tx: Tx, incident: UUID) -> None:
    """Resolve the incident at 18:00."""
    entry = {"id": str(uuid4()), "incident": str(incident), "at": at(10).isoformat(), "kind": "resolved"}
    assert await filed_timeline.file_entries(tx, [entry | {"text": "Resolved.", "author": "Ada", "data": {}}]) == 1


def _deals(connection: psycopg.Connection[Any], ids: dict[str, UUID]) -> None:
    def deal(account: str, whole: int, days_before: int, **more: Any) -> None:
        values = {"account_id": ids[account], "value_cents": whole * 100, "stage": "won", **more}
        insert(connection, "deals", name="Order", close_on=(BEGAN - timedelta(days=days_before)).date(), **values)

    deal("Acme", 200_000, 99)
    deal("Acme", 40_000, 0)
    deal("Bolt", 60_000, 30)
    deal("=Cask", 48_000, 5, currency="USD")
    # These do not count.
    deal("Bolt", 1_000, 100)
    deal("Bolt", 2_000, -1)
    deal("Bolt", 4_000, 5, stage="lost")
    deal("Bolt", 8_000, 5, stage="proposal")
    deal("Bolt", 16_000, 5, deleted_at=BEGAN)


def _issues(connection: psycopg.Connection[Any], ids: dict[str, UUID]) -> None:
    def issue(table: str, contact: str, product: str = "", **hours: float) -> None:
        values: dict[str, Any] = {name: at(value) for name, value in {"created_at": -20, **hours}.items()}
        values |= {"contact_id": ids[contact], "account_id": ids.get(contact[5:]), "product_id": ids.get(product)}
        insert(connection, table, subject="Help", **values, **({"kind": "repair"} if table == "requests" else {}))

    # Both deadlines are missed, which is one credit.
    issue("queries", "Anna Acme", "Router", first_response_due_at=1, first_responded_at=9, resolution_due_at=7)
    issue("requests", "Anna Acme", "Backup", resolution_due_at=9, resolved_at=9.5)  # in the time to catch up
    issue("queries", "Dora Dunn", created_at=2, first_response_due_at=3)
    # These get no credit.
    issue("queries", "Anna Acme", "Router", resolution_due_at=4, resolved_at=3)  # in time
    issue("queries", "Anna Acme", "Router", resolution_due_at=-1)  # overdue before
    issue("queries", "Bert Bolt", resolution_due_at=4, paused_at=-2)  # waits for the customer
    issue("queries", "Bert Bolt", created_at=9, first_response_due_at=10)  # created after the outage
    issue("queries", "Bert Bolt", resolution_due_at=17)  # due after the time to catch up
    issue("queries", "Bert Bolt", resolution_due_at=4, deleted_at=5)
