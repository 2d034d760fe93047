"""The import page: a known export in a few clicks, questions, bad rows, and undo from the history."""

from __future__ import annotations

from collections.abc import AsyncIterator
from pathlib import Path

import pytest
import pytest_asyncio
from playwright.async_api import Browser, expect

from tests.support.browser.world import CrmServer, Person
from tests.support.crm.import_files import workbook

pytestmark = pytest.mark.asyncio(loop_scope="module")


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def emil(crm: CrmServer, browser: Browser) -> AsyncIterator[Person]:
    async with crm.person(browser, await crm.invite_employee()) as person:
        await person.join()
        yield person
        assert person.console_errors() == []


async def choose(person: Person, file: Path) -> None:
    await person.page.get_by_role("link", name="Import", exact=True).first.click()
    await person.sees_heading("Import")
    async with person.page.expect_file_chooser() as chooser:
        await person.page.get_by_label("File", exact=True).click()
    await (await chooser.value).set_files(file)


async def test_a_known_export_takes_three_clicks_and_is_undone(crm: CrmServer, emil: Person, tmp_path: Path) -> None:
    page, file = emil.page, tmp_path / "hubspot.xlsx"
    header = ["Record ID", "Deal Name", "Deal Stage", "Amount (EUR)", "Associated Company"]
    file.write_bytes(workbook([header, [1, "Pumps", "Closed Won", 12.5, "Nordwind"], [2, "Pipes", "Lead", "?", "Süd"]]))
    deals = "SELECT name, value_cents FROM crm.deals WHERE deleted_at IS NULL"
    emil.clicks = 0
    await choose(emil, file)
    await emil.sees_heading("Ready to import")
    await expect(page.get_by_text("Deals from HubSpot")).to_be_visible()
    await expect(page.get_by_role("region", name="Errors")).to_contain_text("Must be an amount")
    await emil.check_accessibility()
    await emil.check_layout("employee-import")
    await emil.press("Import 1 row")
    await emil.sees_heading("Import complete")
    assert (emil.clicks, await crm.cluster.sql(deals)) == (3, [("Pumps", 1250)])
    async with page.expect_download() as download:
        await page.get_by_role("link", name="Download the bad rows").click()
    assert "Pipes" in (await (await download.value).path()).read_text()
    await page.goto("/import")
    await emil.check_layout("employee-import-start")
    await page.get_by_role("link", name="hubspot.xlsx").click()
    await page.wait_for_load_state()
    page.once("dialog", lambda dialog: dialog.accept())
    await emil.press("Undo import")
    await emil.sees_heading("Import undone")
    assert await crm.cluster.sql(deals) == []


async def test_the_page_asks_for_stage_date_and_currency_of_deals(crm: CrmServer, emil: Person, tmp_path: Path) -> None:
    page, file = emil.page, tmp_path / "deals.csv"
    file.write_text("Deal Name,Stage,Amount,Expected close date,Signed\nKilns,<b>Inked</b>,70,2021-09-01,2021-05-06\n")
    await choose(emil, file)
    await emil.sees_heading("Please choose the columns")
    await emil.check_layout("employee-import-deals")
    await page.get_by_label("“<b>Inked</b>” in “Stage” means").select_option("won")
    await emil.press("Confirm and check")
    await expect(page.get_by_text("Needs an answer")).to_have_count(0)
    await expect(page.get_by_text("Is this the close date?")).to_be_visible()  # it stays until it is answered
    await page.get_by_label("Column “Signed” is").select_option("close_on")
    await emil.press("Check file")
    await emil.sees_heading("Please name the currency")
    await emil.check_layout("employee-import-currency")
    await page.get_by_label("Currency of the file").fill("usd")
    await emil.press("Confirm and check")
    await emil.press("Import 1 row")
    await emil.sees_heading("Import complete")
    saved = await crm.cluster.sql(
        "DELETE FROM crm.deals WHERE name = 'Kilns' RETURNING stage, currency, close_on::text"
    )
    assert saved == [("won", "USD", "2021-05-06")]


async def test_the_page_asks_and_maps_columns_by_position(crm: CrmServer, emil: Person, tmp_path: Path) -> None:
    page, file = emil.page, tmp_path / "people.csv"
    file.write_text("Name,Email,Email,,\nÅsa Berg,old@import.example,asa@import.example,Buyer,1234567\n")
    await choose(emil, file)
    await emil.sees_heading("Please choose the columns")
    await expect(page.get_by_text("Is this the Email?")).to_have_count(2)
    await emil.check_layout("employee-import-question")
    await page.get_by_label("Column “Email (column 3)” is").select_option("email")
    await page.get_by_label("Column “column 5” is").select_option("phone")
    await emil.press("Check file")
    await emil.sees_heading("Ready to import")
    await page.get_by_label("Column “column 4” is").select_option("role")  # counts without another check
    await emil.press("Import 1 row")
    await emil.sees_heading("Import complete")
    found = await crm.cluster.sql("SELECT email, phone, role FROM crm.contacts WHERE full_name = 'Åsa Berg'")
    assert found == [("asa@import.example", "1234567", "Buyer")]


async def test_the_page_asks_about_consent_once(crm: CrmServer, emil: Person, tmp_path: Path) -> None:
    page, file = emil.page, tmp_path / "shop.csv"
    header = "Name,Email,Company,Accepts Email Marketing,Accepts SMS Marketing,Group"
    file.write_text(f"{header}\nEdda Lund,edda@import.example,Accounts::::Birch,yes,no,A\nFinn Holt,,,no,no,B\n")
    await choose(emil, file)
    await emil.sees_heading("Please say what these values mean")
    await expect(page.get_by_role("group", name="Accepts SMS Marketing")).to_contain_text("2 rows")
    await emil.check_accessibility()
    await emil.check_layout("employee-import-values")
    await page.get_by_label("“no” in “Accepts SMS Marketing” means").select_option("nothing")
    await page.get_by_text("1 further column with few values").click()
    await page.get_by_label("“B” in “Group” means").select_option("no_calls")
    await emil.press("Confirm and check")
    await emil.sees_heading("Ready to import")
    finished = page.get_by_role("region", name="As they will look").get_by_role("listitem")
    await expect(finished.first.get_by_text("Birch", exact=True)).to_be_visible()
    await expect(finished.last).to_contain_text("No calls")
    await emil.check_layout("employee-import-finished")
    await emil.press("Import 2 rows")
    await emil.sees_heading("Import complete")
    found = (
        "SELECT consent_mail, no_advertising, no_calls, do_not_contact FROM crm.contacts WHERE full_name ~ 'Edda|Finn'"
    )
    assert await crm.cluster.sql(f"{found} ORDER BY id") == [(True, False, False, False), (False, True, True, False)]
    await page.wait_for_load_state()
    imported = page.url
    await choose(emil, file)
    await emil.sees_heading("Ready to import")
    await crm.cluster.sql("UPDATE crm.contacts SET role = 'Buyer' WHERE full_name = 'Finn Holt'")
    await page.goto(imported)
    page.once("dialog", lambda dialog: dialog.accept())
    await emil.press("Undo import")
    await expect(page.get_by_text("Finn Holt: No advertising, No calls")).to_be_visible()
    await emil.check_layout("employee-import-undone")


async def test_the_page_asks_which_rows_are_one_contact(crm: CrmServer, emil: Person, tmp_path: Path) -> None:
    page, file = emil.page, tmp_path / "people.csv"
    file.write_text(
        "ID,Name,Email\n1,Gerd Moll,info@moll.example\n,,gerd@moll.example\n2,Hedi Moll,info@moll.example\n"
    )
    await choose(emil, file)
    await emil.sees_heading("Please say which rows are one contact")
    await expect(page.get_by_role("region", name="The rows in question")).to_contain_text("Hedi Moll")
    await emil.check_accessibility()
    await emil.check_layout("employee-import-people")
    await page.get_by_role("radio", name="They continue the contact above").check()
    await page.get_by_role("radio", name="They are different people").check()
    await emil.press("Confirm and check")
    await emil.sees_heading("Ready to import")
    await expect(page.get_by_role("radio", name="They are different people")).to_be_checked()
    await emil.press("Import 2 rows")
    await emil.sees_heading("Import complete")
    found = await crm.cluster.sql("SELECT full_name FROM crm.contacts WHERE email ~ 'moll.example' ORDER BY 1")
    assert found == [("Gerd Moll",), ("Hedi Moll",)]


async def test_another_kind_of_file_is_named(emil: Person, tmp_path: Path) -> None:
    file = tmp_path / "people.pdf"
    file.write_bytes(b"%PDF-1.7\n")
    await choose(emil, file)
    await expect(emil.page.get_by_text("This file is a PDF document")).to_be_visible()


async def test_tickets_that_are_sent_as_contacts_become_issues(emil: Person, tmp_path: Path) -> None:
    page, file = emil.page, tmp_path / "tickets.csv"
    file.write_text("Ticket ID,Subject,Created time,Email\n9101,The hose leaks,2025-03-02 10:00,hanna@import.example\n")
    await choose(emil, file)
    await page.get_by_label("Time zone of the file").wait_for()
    await expect(page.locator(".htmx-settling, .htmx-added")).to_have_count(0)
    await page.get_by_label("Record type").select_option("contacts")
    await expect(page.get_by_text("This file holds tickets, not contacts.")).to_be_visible()
    await emil.check_layout("employee-import-other-kind")
    await emil.press("Read it as issues")
    await emil.sees_heading("Ready to import")
    await emil.check_layout("employee-import-tickets")
    await emil.press("Import 1 issue")
    await emil.sees_heading("Import complete")
    await page.goto("/search?q=9101")
    await page.get_by_role("link", name="The hose leaks").click()
    await expect(page.get_by_text("former ID 9101")).to_be_visible()
