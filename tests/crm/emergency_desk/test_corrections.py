"""An employee's correction of a customer lasts until the application changes that field, and is in the export."""

from __future__ import annotations

import csv
import io
from datetime import UTC, datetime

from tests.support.crm.desk import Desk
from threefold.kernel.protocols.desk_protocol import FeedResult
from threefold_crm.emergency_desk import issues
from threefold_crm.sql.migrate import crm_set

MOVED = "UPDATE customers SET phone = '030 1', company = 'Nord', city = 'Kiel' WHERE id = 1"
OTHER_CHANGE = "UPDATE customers SET name = name || 'y' WHERE id = 20"


async def correct(desk: Desk, kind: str, id_: object, **values: object) -> None:
    await desk.crm.update(kind, await desk.crm.get(kind, id_), **values)


async def exported(desk: Desk, since: datetime | None = None) -> list[dict[str, str]]:
    async with desk.crm.database.read() as connection:
        text = b"".join([piece async for piece in issues.export(connection, since)]).decode("utf-8-sig")
    return list(csv.DictReader(io.StringIO(text, newline="")))


async def corrections(desk: Desk) -> dict[str, list[str]]:
    return {row["customer_id"]: row["corrections"].splitlines() for row in await exported(desk)}


async def test_each_correction_lasts_until_the_application_changes_its_field(desk: Desk) -> None:
    await desk.feed(MOVED)
    ida = await desk.contact(1)
    values = {"full_name": "person 1X", "email": "", "phone": "0171 9", "other_phones": ["040 7"], "language": "de"}
    await correct(desk, "contacts", ida, **values)
    await correct(desk, "accounts", (await desk.crm.get("contacts", ida))["account_id"], city="Ulm", country="DE")
    lines = ["name: person 1X", "email: (removed)", "phone: 0171 9", "other_phones: 040 7", "language: de"]
    lines += ["city: Ulm", "country: DE"]

    assert await desk.feed(OTHER_CHANGE) == FeedResult(changed=1)
    assert await desk.feed("UPDATE customers SET company = 'Süd' WHERE id = 1") == FeedResult(changed=1)
    assert (await exported(desk))[0]["company"] == "Süd"
    changes = ("name = 'Ida'", "email = 'new@example.com'", "phone = NULL", "other_phones = '1; 2'", "language = 'fr'")
    for done, change in enumerate((*changes, "city = 'Bonn'", "country = 'AT'")):
        assert await corrections(desk) == {"1": lines[done:]}
        assert await desk.feed(f"UPDATE customers SET {change} WHERE id = 1") == FeedResult(changed=1)
    assert await exported(desk) == []
    contact = await desk.crm.get("contacts", ida)
    assert [contact[name] for name in values] == ["Ida", "new@example.com", "1", ["2"], "fr"]


async def test_another_account_is_a_correction_too(desk: Desk) -> None:
    await desk.feed(MOVED)
    account = await desk.crm.create("accounts", name="West")
    await correct(desk, "contacts", await desk.contact(1), account_id=account["id"])
    await correct(desk, "contacts", await desk.contact(2), account_id=account["id"])
    await desk.feed(OTHER_CHANGE)
    assert await corrections(desk) == {"1": ["company: West", "city: (removed)"], "2": ["company: West"]}


async def test_the_export_has_a_correction_once_for_each_issue_or_else_alone(desk: Desk) -> None:
    for number in (1, 2):
        await correct(desk, "contacts", await desk.contact(number), phone="0171 9")
    await desk.crm.create("queries", contact_id=await desk.contact(2), subject="Late")
    rows = [(row["customer_id"], row["subject"], row["corrections"]) for row in await exported(desk)]
    assert rows == [("2", "Late", "phone: 0171 9"), ("1", "Correction of the customer", "phone: 0171 9")]
    assert [row["number"] for row in await exported(desk, datetime.now(UTC))] == ["", ""]


async def test_a_customer_whose_corrections_are_all_entered_stays_the_same_person(desk: Desk) -> None:
    await correct(desk, "contacts", await desk.contact(1), full_name="Ida", email="ida@example.com")
    assert await desk.feed("UPDATE customers SET name = 'Ida', email = 'ida@example.com' WHERE id = 1") == FeedResult()
    assert await exported(desk) == []


async def test_a_change_while_the_contact_is_in_the_bin_is_no_correction(desk: Desk) -> None:
    ida = await desk.contact(1)
    await desk.crm.delete("contacts", ida)
    await desk.feed(MOVED)
    await desk.crm.restore("contacts", ida)
    assert await exported(desk) == []


async def test_a_correction_ends_with_the_customers_data(desk: Desk) -> None:
    for number in (1, 2, 3):
        await correct(desk, "contacts", await desk.contact(number), phone=f"0171 555{number}")
    await desk.crm.create("queries", contact_id=await desk.contact(3), subject="Keeps the data")
    await desk.feed("UPDATE customers SET erased = id = 1; DELETE FROM customers WHERE id IN (2, 3)")
    assert await desk.tables_with("0171 5551") == await desk.tables_with("0171 5552") == []
    assert await desk.sql("SELECT count(*) FROM crm.desk_customers WHERE sent_hashes IS NULL") == [(2,)]

    back = (
        "INSERT INTO customers SELECT n, 'Person ' || n || 'x', 'p' || n || '@example.com' FROM generate_series(2, 3) n"
    )
    assert await desk.feed(back) == FeedResult(added=2)
    assert await corrections(desk) == {"3": ["phone: 0171 5553"]}


async def test_the_migration_finds_the_corrections_since_the_last_feed(desk: Desk) -> None:
    await correct(desk, "contacts", await desk.contact(1), phone="replaced by the next feed")
    await desk.feed(MOVED)
    for phone in ("0171 8", "0171 9"):
        await correct(desk, "contacts", await desk.contact(1), phone=phone)
        await correct(desk, "contacts", await desk.contact(2), phone=phone)
    await correct(desk, "accounts", (await desk.crm.get("contacts", await desk.contact(1)))["account_id"], city="Ulm")

    hashes = "SELECT sent_hashes FROM crm.desk_customers ORDER BY contact_id"
    before = await desk.sql(hashes)
    (migration,) = (each for each in crm_set() if each.name == "062-desk-corrections.sql")
    await desk.sql(f"ALTER TABLE crm.desk_customers DROP sent_hashes; {migration.text}")
    assert await desk.sql(hashes) == before
    await desk.feed(OTHER_CHANGE)
    assert await corrections(desk) == {"1": ["phone: 0171 9", "city: Ulm"], "2": ["phone: 0171 9"]}
