"""A customer without JavaScript reads a desk's status at its bare address and reports an issue, which employees see."""

from __future__ import annotations

import pytest
from playwright.async_api import Browser, expect

from tests.support.browser.world import crm_server
from tests.support.crm.smtp_server import smtp_server
from threefold_crm.model.permissions import SYSTEM
from threefold_crm.readiness.incidents import incidents

pytestmark = pytest.mark.asyncio(loop_scope="module")
DESK = 'name = "Acme Tools"\n[desk]\nhere = true\nkey = "env:CRM_PASSWORD"\n'


async def test_a_customer_reads_the_status_and_reports_an_issue(browser: Browser) -> None:
    with smtp_server() as inbox:
        async with (
            crm_server(inbox.settings + DESK) as crm,
            crm.database() as database,
            crm.person(browser, await crm.invite_administrator()) as ada,
            crm.person(browser, java_script_enabled=False) as ida,
        ):
            for path in ("/help", "/help/", "/"):
                await ida.page.goto(path)
                await ida.sees_heading("We know of no disruption")
            async with database.write(SYSTEM) as tx:
                incident = f"/incidents/{(await incidents.open_by_hand(tx, 'site-lost'))['id']}"
            await ada.join()
            await ada.page.goto("/desk/words")
            await ada.page.locator("#word-send").fill("Senden")
            await ada.check_layout("desk-words")
            await ada.press("Save")
            await ada.page.get_by_text("Saved.").wait_for()
            await ada.page.goto(incident)
            await ada.page.get_by_label("Next update to customers").fill("in 30 min")
            await ada.press("Set the time")
            await ada.page.get_by_text("Next update:").wait_for()
            await ada.page.get_by_label("What everybody can read there").fill("A <b>fire</b> has stopped our shop.")
            await ada.press("Publish")
            await expect(ada.page.locator("#incident-timeline")).to_contain_text("has stopped our shop")
            await ada.check_layout("desk-incident")

            await ida.page.reload()
            await expect(ida.page.locator("main")).to_contain_text("A <b>fire</b> has stopped our shop.")
            typed = {"Your name": "Ida", "e-mail": "ida@example.com", "telephone": "0171 222222", "What has": "Late"}
            for label, text in (typed | {"Subject": "No parcel"}).items():
                await ida.page.get_by_label(label).fill(text)
            await ida.press("Senden")
            await ida.sees_heading("We have your report")
            assert "No parcel" in (await inbox.wait_for(1))[0]["Subject"]

            await ada.page.goto("/")
            await ada.page.get_by_role("link", name="#1 No parcel").wait_for()
            await ada.check_layout("desk-reports")
            await ada.page.goto(f"{incident}/outreach")
            await ada.page.get_by_label("Text", exact=True).select_option("all-clear")
            await ada.press("Preview")
            await ada.page.get_by_text("The status page will not show this text.").wait_for()
            await ada.page.get_by_label("Also show it on the public status page").check()
            await ada.press("Preview")
            await ada.page.get_by_text("Dear customer,").wait_for()
            await ada.check_layout("desk-all-clear")
            await ada.page.goto(f"{incident}/resolve")
            await ada.check_layout("desk-resolve")
            await ada.page.get_by_role("link", name="#1 No parcel").click()
            await ada.page.get_by_text("with the telephone number 0171 222222").first.wait_for()
            await ada.page.goto("/help")
            await ada.check_layout("desk-status")
            await ada.check_accessibility()
            assert ada.console_errors() == []

            flood = [await ida.context.request.post("/help", form={"name": ""}) for _ in range(70)]
            assert (flood[-1].status, "Please send it again" in await flood[-1].text()) == (429, True)
            await ida.page.goto("/")
            await ida.page.get_by_role("link", name="For employees: sign in").click()
            await ida.page.wait_for_url("**/signin")
