"""The pages of `threefold records serve`, for a database that is not the CRM's."""

from __future__ import annotations

from collections.abc import AsyncIterator
from zoneinfo import ZoneInfo

import psycopg
import pytest
import pytest_asyncio
from playwright.async_api import Browser, expect

from tests.support.browser.world import Person, browser_user
from tests.support.sites.protect_process import Site
from tests.support.undo.server import commit, protected_shop, records_server

pytestmark = [pytest.mark.asyncio(loop_scope="module"), pytest.mark.slow]
MARKUP = "<b>Zoë</b> & زبیدہ"


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def shop(browser: Browser) -> AsyncIterator[Site]:
    async with protected_shop() as here:
        yield here


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def user(shop: Site, browser: Browser) -> AsyncIterator[Person]:
    async with (
        records_server(shop) as server,
        browser_user(browser, server.link, timezone_id="Asia/Karachi", locale="en-GB") as person,
    ):
        await person.page.goto(server.link)
        await person.sees_heading("Take back a change")
        yield person
        assert person.console_errors() == []


async def _check(user: Person, heading: str, name: str) -> None:
    await user.sees_heading(heading)
    await expect(user.page.locator("main b")).to_have_count(0)
    await user.check_layout(f"records-{name}")
    await user.check_accessibility()


async def _cities(shop: Site) -> dict[str, int]:
    return dict(await shop.primary.sql("SELECT city, count(*) FROM customers WHERE id <= 40 GROUP BY city"))


async def test_a_mass_update_is_undone_and_the_undo_is_taken_back(shop: Site, user: Person) -> None:
    page = user.page
    mistake = f"UPDATE customers SET city = '{MARKUP}' WHERE id <= 40; INSERT INTO orders VALUES (1, 9, 'Tea')"
    transaction = await commit(shop.primary.dsn(), mistake)
    await shop.primary.sql("UPDATE customers SET city = 'Quetta' WHERE id = 2; DELETE FROM customers WHERE id = 3")
    await page.get_by_role("link", name="Changes").click()
    await _check(user, "the newest first", "changes")
    newer, wrong = page.get_by_role("listitem").first, page.get_by_role("listitem").nth(1)
    await expect(newer).to_contain_text("1 updated, 1 deleted")
    await expect(wrong).to_contain_text(f"Transaction {transaction}")
    async with await psycopg.AsyncConnection.connect(shop.primary.dsn()) as blocker:
        await blocker.execute("SELECT FROM customers FOR UPDATE")
        await wrong.get_by_role("button", name="Preview the undo").click()
        await expect(page.get_by_role("button", name="Cancel")).to_be_visible()
        await user.check_layout("records-progress")
    await _check(user, "38 rows will change", "preview")
    await expect(page.get_by_label("Summary").locator("p")).to_contain_text(
        ["is kept in 1 row", "1 row cannot come back"]
    )
    await expect(page.locator("tbody tr").first.locator("td")).to_have_text(["Lahore", MARKUP, "Lahore"])
    assert await _cities(shop) == {MARKUP: 38, "Quetta": 1}

    await user.press("Show more rows")
    await expect(page.get_by_role("button", name="Only this record")).to_have_count(38, timeout=20_000)
    await user.press("Only this record")
    await _check(user, "1 row will change", "left-out")
    await expect(page.get_by_label("Left out").locator("h3")).to_have_text(
        ["public.customers: 37 rows updated", "public.orders: 1 row inserted"]
    )
    await expect(page.get_by_text("its own history gets no entry")).to_be_visible()
    await page.locator("summary", has_text="Change the selection").click()
    await user.check_layout("records-selection")
    await page.get_by_label("Table", exact=True).clear()
    await page.get_by_label("Keys").clear()
    await page.get_by_label("Remove the rows").check()
    await expect(page.get_by_role("button", name="Apply")).to_be_disabled()
    await user.press("Preview again")
    await user.sees_heading("39 rows will change")
    preview = page.url
    await page.get_by_role("button", name="Apply to 39 rows").dblclick()
    await _check(user, "39 rows changed", "result")
    assert await _cities(shop) == {"Lahore": 38, "Quetta": 1}
    assert await shop.primary.sql("SELECT id FROM orders WHERE id = 1") == []

    await page.goto(preview)
    await page.get_by_role("link", name="Show the result").click()
    await user.press("Take this back")
    await user.sees_heading("39 rows will change")
    await user.press("Apply")
    await user.sees_heading("39 rows changed")
    assert await _cities(shop) == {MARKUP: 38, "Quetta": 1}
    await page.get_by_role("link", name="Applied").click()
    await _check(user, "Applied undos", "applied")
    await expect(page.get_by_text(f"Undo of transaction {transaction}")).to_have_count(1)
    await page.get_by_role("link", name="Changes").click()
    await user.sees_heading("the newest first")
    await expect(page.get_by_text(f"This is an undo of transaction {transaction}")).to_have_count(1)


async def test_a_deleted_customer_is_found_by_name_and_restored(shop: Site, user: Person) -> None:
    page, sql = user.page, shop.primary.sql
    await sql("INSERT INTO customers VALUES (50, '<b>Meier</b>', 'Ulm'); INSERT INTO orders VALUES (50, 50, 'Rice')")
    moment = (await sql("SELECT now()"))[0][0].astimezone(ZoneInfo("Asia/Karachi"))
    await sql("UPDATE customers SET city = 'Bonn' WHERE id = 50")
    await sql("DELETE FROM customers WHERE id = 50")
    await page.get_by_role("link", name="Search", exact=True).click()
    await page.get_by_label("Name or text").fill("Mayer")
    await page.get_by_label("Time").fill("teatime")
    await user.press("Search")
    await expect(page.get_by_role("alert")).to_contain_text("teatime")
    await user.check_layout("records-error")
    await page.get_by_label("Time").fill(f"{moment:%Y-%m-%d %H:%M:%S.%f}")
    await user.press("Search")
    await user.sees_heading("No record contained this text")
    await page.get_by_label("Name or text").fill("meier")
    await user.press("Search")
    await _check(user, f"{moment:%H:%M:%S}", "search")

    await page.get_by_role("listitem").get_by_role("link", name="History").click()
    await _check(user, "Deleted on", "history")
    await expect(page.locator("tbody td")).to_have_text(["Ulm", "Bonn"])
    await user.press("Restore this version")
    await _check(user, "2 rows will change", "restore")
    await user.press("Apply")
    await user.sees_heading("2 rows changed")
    restored = "SELECT city, item FROM customers c JOIN orders ON customer = c.id WHERE c.id = 50"
    assert await sql(restored) == [("Bonn", "Rice")]
    await user.press("Take this back")
    await user.sees_heading("2 rows will change")
    await expect(page.get_by_text("1 to remove")).to_have_count(2)


async def test_a_restore_shows_a_new_preview_after_an_edit(shop: Site, user: Person) -> None:
    page, sql = user.page, shop.primary.sql
    await sql("INSERT INTO customers VALUES (60, 'Vogel', 'Ulm'); INSERT INTO orders VALUES (60, 60, 'Rice')")
    moment = (await sql("SELECT now()"))[0][0]
    wrong = await commit(shop.primary.dsn(), "UPDATE customers SET city = 'X' WHERE id = 60")
    await page.get_by_role("link", name="Search", exact=True).click()
    await page.get_by_label("Name or text").fill("Vogel")
    await page.get_by_label("Time").fill(f"{moment.astimezone(ZoneInfo('Asia/Karachi')):%d.%m.%Y, %H:%M:%S.%f}")
    await user.press("Search")
    await user.press("Preview the restore")
    await user.sees_heading("1 row will change")
    await sql("UPDATE orders SET item = 'Tea' WHERE id = 60")
    await user.press("Apply")
    await _check(user, "2 rows will change", "restore-again")
    await expect(page.get_by_label("Summary")).to_contain_text("Nothing was changed")
    await expect(page.get_by_label("Summary").get_by_role("button").first).to_have_text("Preview the undo")
    await user.press("Preview the undo")
    await user.sees_heading("Preview of the undo")
    await user.press("Apply")
    await user.sees_heading("1 row changed")
    await expect(page.get_by_label("Summary")).to_contain_text(f"Transaction {wrong}")
    restored = "SELECT city, item FROM customers c JOIN orders ON customer = c.id WHERE c.id = 60"
    assert await sql(restored) == [("Ulm", "Tea")]
