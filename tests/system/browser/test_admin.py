"""The administrator's pages: invitations, devices, service levels, webhooks and the audit log."""

from __future__ import annotations

import re
import threading
from collections.abc import AsyncIterator, Iterator
from dataclasses import dataclass, field
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import pytest
import pytest_asyncio
from playwright.async_api import Browser, expect

from tests.support.browser.world import CrmServer, Person, crm_server
from tests.support.waiting import until
from threefold_crm.pages.admin.webhook_pages import VERIFY

pytestmark = pytest.mark.asyncio(loop_scope="module")


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def crm(browser: Browser) -> AsyncIterator[CrmServer]:
    """A CRM that may send webhooks to this machine."""
    del browser
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("THREEFOLD_CRM__WEBHOOKS_TO_PRIVATE", "true")
        async with crm_server() as running:
            yield running


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def ada(crm: CrmServer, browser: Browser) -> AsyncIterator[Person]:
    async with crm.person(browser, await crm.invite_administrator()) as person:
        await person.join()
        yield person


@dataclass
class Receiver:
    """A webhook's receiver, which answers with ``status``."""

    url: str
    status: int = 204
    received: list[tuple[dict[str, str], bytes]] = field(default_factory=list)


@pytest.fixture(scope="module")
def receiver() -> Iterator[Receiver]:
    found = Receiver("")

    class Handler(BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            body = self.rfile.read(int(self.headers["Content-Length"]))
            found.received.append(({name.lower(): value for name, value in self.headers.items()}, body))
            self.send_response(found.status)
            self.end_headers()

        def log_message(self, *_: object) -> None:
            pass

    server = ThreadingHTTPServer(("127.0.0.1", 0), Handler)
    found.url = f"http://127.0.0.1:{server.server_port}/hook"
    thread = threading.Thread(target=server.serve_forever, kwargs={"poll_interval": 0.05})
    thread.start()
    yield found
    server.shutdown()
    server.server_close()
    thread.join()


async def test_empty_pages_explain_what_to_do(ada: Person) -> None:
    page = ada.page
    await page.goto("/admin")
    await expect(page.get_by_role("heading", name="Administration")).to_be_visible()
    await expect(page.get_by_role("navigation", name="Main").get_by_role("link", name="Overview")).to_have_attribute(
        "aria-current", "page"
    )
    await ada.check_accessibility()
    for path, words in (
        ("/admin/teams", "No teams yet"),
        ("/admin/customers", "No customers with access yet"),
        ("/admin/webhooks", "No webhooks yet"),
        ("/admin/audit/erasures", "No erasures yet"),
    ):
        await page.goto(path)
        await expect(page.get_by_role("heading", name=words)).to_be_visible()
        if path == "/admin/customers":  # the other pages are checked with content, below
            await ada.check_accessibility()
    await page.goto("/records/products")
    await expect(page.get_by_role("heading", name="No products yet")).to_be_visible()


async def test_an_administrator_invites_an_employee_and_revokes_the_device(
    crm: CrmServer, browser: Browser, ada: Person
) -> None:
    page = ada.page
    await crm.create("teams", name="Field service", description="Repairs at customers")
    await page.goto("/admin/people")
    await page.get_by_role("button", name="Invite an employee").click()
    dialog = page.get_by_role("dialog", name="Invite an employee")
    await dialog.get_by_label("Name").fill("Emil Employee")
    await dialog.get_by_label("Email address").fill("ada@example.com")
    await dialog.get_by_label("Team").select_option(label="Field service")
    await dialog.get_by_role("button", name="Create link").click()
    await expect(dialog.get_by_role("alert")).to_contain_text("Another user has this email address")
    await dialog.get_by_label("Email address").fill("emil@example.com")
    await dialog.get_by_role("button", name="Create link").click()
    await expect(dialog.get_by_text("Emil Employee is invited.")).to_be_visible()
    link = await dialog.get_by_label("Invitation link").input_value()
    await ada.check_accessibility()
    await ada.check_layout("admin-invited")
    await page.keyboard.press("Escape")
    await expect(page.locator("[data-invited-link]")).to_have_value("")  # shown once
    await expect(page.locator("[data-invitations]")).to_contain_text("emil@example.com")

    async with crm.person(browser, link.partition("#")[2]) as emil:
        await emil.join()
        await emil.page.goto("/admin/people")
        await expect(emil.page.get_by_role("heading", name="Access denied")).to_be_visible()
        await emil.open_live("/queue")

        await page.reload()
        await expect(page.locator("[data-invitations]")).to_contain_text("No open invitations")
        row = page.get_by_role("row").filter(has_text="Emil Employee")
        await expect(row.locator("[data-devices-of]")).to_have_text("1")
        await ada.check_accessibility()
        await ada.check_layout("admin-people")
        await page.get_by_role("link", name="Emil Employee").click()
        await expect(page.locator("[data-person-devices]")).to_contain_text(re.compile("(Browser|HeadlessChrome) on "))
        await ada.check_accessibility()
        await ada.check_layout("admin-person")
        await page.get_by_label("Team").select_option(label="None")
        await page.get_by_role("button", name="Save").click()
        await expect(page.locator("#toasts")).to_contain_text("Saved.")
        assert await crm.cluster.sql("SELECT team_id FROM crm.users WHERE email = 'emil@example.com'") == [(None,)]
        await page.locator("[data-person-devices]").get_by_role("button", name="Revoke").click()
        await page.get_by_role("dialog", name="Revoke?").get_by_role("button", name="Revoke").click()
        await expect(page.locator("[data-person-devices] .badge")).to_have_text("Revoked")
        await emil.page.wait_for_url("**/signin?*", timeout=5_000)
    assert ada.console_errors() == []


async def test_administrators_cannot_remove_their_own_rights(ada: Person) -> None:
    page = ada.page
    await page.goto("/admin/people")
    await page.get_by_role("link", name="Ada Admin (you)").click()
    await page.wait_for_load_state()
    await page.get_by_label("Role").select_option(label="Employee")
    await page.get_by_role("button", name="Save").click()
    await expect(page.get_by_text("You cannot remove your own administrator rights")).to_be_visible()
    await expect(page.get_by_label("Role")).to_have_value("employee")


async def test_a_customer_is_invited_from_the_contacts_page(crm: CrmServer, ada: Person) -> None:
    page = ada.page
    contact = await crm.create("contacts", full_name="Carla Customer", email="carla@example.com")
    await page.goto(f"/records/contacts/{contact['id']}")
    await page.get_by_role("button", name="More actions").click()
    await page.get_by_role("button", name="Invite to the customer portal").click()
    dialog = page.get_by_role("dialog", name="Invite Carla Customer")
    await dialog.get_by_role("button", name="Create link").click()
    await expect(dialog.get_by_text("Carla Customer is invited.")).to_be_visible()
    assert "/join#" in await dialog.get_by_label("Invitation link").input_value()
    await page.goto("/admin/customers?q=carl")
    await page.get_by_role("link", name="Carla Customer").click()
    await expect(page.get_by_text("No devices yet")).to_be_visible()
    await page.goto("/admin/people")
    invited = page.locator("[data-invitations] li").filter(has_text="carla@example.com")
    await invited.get_by_role("button", name="Withdraw").click()
    await expect(page.locator("[data-invitations]")).to_contain_text("No open invitations")
    assert await crm.cluster.sql("SELECT count(*) FROM edge.invitations WHERE withdrawn_at IS NOT NULL") == [(1,)]


async def test_a_service_level_is_edited_in_its_row(crm: CrmServer, ada: Person) -> None:
    page = ada.page
    await page.goto("/admin/policies")
    await page.get_by_role("button", name="Change: Issues (questions), urgent").click()
    form = page.get_by_role("form", name="Issues (questions), urgent")
    await expect(form.get_by_label("First response")).to_be_focused()
    await form.get_by_label("First response").fill("soon")
    await form.get_by_role("button", name="Save").click()
    await expect(form.get_by_text("Must be a duration")).to_be_visible()
    await ada.check_accessibility()
    await ada.check_layout("admin-level")
    await form.get_by_label("First response").fill("30 min")
    await form.get_by_label("Resolution").fill("1 d 4h")
    await form.get_by_label("Escalates to").select_option(label="Field service")
    await form.get_by_label("Count office hours only").check()
    await page.keyboard.press("Enter")
    row = page.locator("#policy-queries-1")
    await expect(row).to_contain_text("1 d 4 h")
    await expect(row).to_contain_text("office hours")
    await expect(row.get_by_role("button")).to_be_focused()
    rows = "SELECT first_response_minutes, resolution_minutes FROM crm.policies WHERE deleted_at IS NULL"
    assert await crm.cluster.sql(rows) == [(30, 1680)]

    await page.get_by_label("Time zone").fill("Europe/Nowhere")
    await page.get_by_role("button", name="Save office hours").click()
    await expect(page.get_by_text("Must be a time zone")).to_be_visible()
    await page.get_by_label("Time zone").fill("Europe/Berlin")
    await page.get_by_role("button", name="Save office hours").click()
    await expect(page.locator("#toasts")).to_contain_text("Office hours saved.")
    assert await crm.cluster.sql("SELECT zone FROM crm.office") == [("Europe/Berlin",)]
    await ada.check_layout("admin-policies")

    await row.get_by_role("button").click()
    await form.get_by_role("button", name="Reset to default").click()
    await expect(row).to_contain_text("Default")
    assert await crm.cluster.sql(rows) == []


async def test_a_webhook_receives_changes_and_failed_deliveries_are_repeated(
    crm: CrmServer, ada: Person, receiver: Receiver
) -> None:
    page = ada.page
    await page.goto("/admin/webhooks")
    await page.get_by_label("URL").fill("nowhere")
    await page.get_by_role("button", name="Create webhook").click()
    await expect(page.get_by_text("Must begin with https://")).to_be_visible()
    await ada.check_layout("admin-webhook-new")
    await page.get_by_label("URL").fill(receiver.url)
    await page.get_by_label("Description").fill("The shop")
    await page.get_by_label("Products").check()
    await page.get_by_role("button", name="Create webhook").click()
    await expect(page.get_by_role("heading", name="Webhook created. Copy its secret now")).to_be_focused()
    secret = await page.locator("#webhook-secret").inner_text()
    await ada.check_accessibility()

    receiver.status = 410  # the receiver refuses permanently
    await crm.create("products", sku="ROU-1", name="Router K41", category="Router", price_cents=129_900)
    await page.get_by_role("link", name="Show deliveries").click()
    await expect(page.get_by_text("1 delivery failed")).to_be_visible(timeout=10_000)
    await expect(page.get_by_role("row").filter(has_text="Router K41")).to_contain_text("410")
    await ada.check_accessibility()
    await ada.check_layout("admin-webhook")

    receiver.status = 204
    await page.get_by_role("button", name="Send all failed deliveries again").click()
    await expect(page.get_by_role("row").filter(has_text="Router K41")).to_contain_text("Delivered", timeout=10_000)
    headers, body = receiver.received[-1]
    space: dict[str, object] = {}
    exec(VERIFY, space)  # the code that the page shows to receivers
    genuine = space["genuine"]
    assert callable(genuine)
    assert genuine(secret, headers["webhook-signature"], body)
    assert not genuine("whsec_other", headers["webhook-signature"], body)
    assert receiver.received[0][0]["webhook-id"] == headers["webhook-id"], "the repeated delivery has another id"

    await page.get_by_role("button", name="Pause").click()
    await expect(page.get_by_role("button", name="Resume")).to_be_visible()
    await page.goto("/admin/webhooks")
    await page.get_by_text("How to verify a delivery").click()
    await ada.check_accessibility()
    await ada.check_layout("admin-webhooks")
    await page.get_by_role("link", name=receiver.url).click()
    await page.wait_for_load_state()
    await page.get_by_role("button", name="Remove").click()
    await page.get_by_role("button", name="Remove webhook").click()
    await expect(page.get_by_role("heading", name="No webhooks yet")).to_be_visible()
    assert ada.console_errors() == []


async def test_the_audit_log_shows_who_viewed_and_changed_records(crm: CrmServer, ada: Person) -> None:
    page = ada.page
    account = await crm.create("accounts", name="Acme Lifts")
    await page.goto(f"/records/accounts/{account['id']}")
    await expect(page.get_by_role("heading", name="Acme Lifts")).to_be_visible()
    await page.get_by_role("button", name="Edit").click()
    await page.get_by_label("City").fill("Bremen")
    await page.get_by_role("button", name="Save").click()
    await expect(page.locator("#toasts")).to_contain_text("Saved.")
    viewed = "SELECT FROM edge.audit WHERE what = 'saw' AND kind = 'accounts'"
    await until(lambda: crm.cluster.sql(viewed), "view in the audit log")
    await page.get_by_role("button", name="More actions").click()
    await page.get_by_role("link", name="Access log").click()
    first = page.locator("[data-entries] tr").first
    await expect(first).to_contain_text("Viewed a record")
    await expect(first).to_contain_text("Ada Admin")
    await expect(first.get_by_role("link", name="Acme Lifts")).to_have_attribute(
        "href", f"/records/accounts/{account['id']}"
    )
    await page.get_by_label("Record").fill("Acme")
    await page.get_by_role("button", name="Show").click()
    await expect(page.get_by_text("Invalid record")).to_be_visible()
    await page.get_by_label("Record").fill("")
    await page.get_by_label("Action").select_option(label="Revoked a device")
    await expect(page.locator("[data-entries] tr")).to_have_count(1)
    await expect(page.locator("[data-entries]")).to_contain_text("Ada Admin")
    assert "what=device-revoked" in page.url
    await page.get_by_label("Action").select_option(label="All actions")
    await expect(page.locator("[data-entries]")).to_contain_text("Invited a user")
    await ada.check_accessibility()
    await ada.check_layout("admin-audit")
    await page.get_by_role("link", name="Changes", exact=True).click()
    await page.get_by_label("Records").select_option(label="Accounts")
    await page.get_by_role("button", name="Show").click()
    changed = page.get_by_role("row").filter(has_text="Ada Admin")
    await expect(changed).to_contain_text("City")
    await expect(changed.get_by_role("link", name="Acme Lifts")).to_be_visible()
    await ada.check_accessibility()
    await ada.check_layout("admin-changes")


async def test_the_erasure_ledger_lists_erased_persons_without_their_names(crm: CrmServer, ada: Person) -> None:
    contact = await crm.create("contacts", full_name="Gone Person", email="gone@example.com")
    task = await crm.create("tasks", subject="Send the offer", body="To gone@example.com")
    page = ada.page
    await page.goto(f"/records/contacts/{contact['id']}")
    await page.get_by_role("button", name="More actions").click()
    await page.get_by_role("button", name="Erase this person").click()
    await page.get_by_label("To confirm, type the name").fill("Gone Person")
    await page.locator("#erase-reason").fill("demand of 3 May")
    await page.get_by_role("button", name="Erase permanently").click()
    left = page.get_by_role("link", name="Task: Send the offer")
    await expect(left).to_have_attribute("href", f"/records/tasks/{task['id']}")
    await expect(page.get_by_role("link", name="Demand of 3 May")).to_be_visible()
    assert await page.get_by_text("Gone Person").count() == 0
    await ada.check_accessibility()
    await ada.check_layout("admin-erasures")
    await page.goto("/admin/teams")
    await expect(page.get_by_role("link", name="Field service")).to_be_visible()
    await ada.check_accessibility()
    await ada.check_layout("admin-teams")
    await page.goto("/admin")
    await expect(page.get_by_text("Kept forever")).to_be_visible()
    await ada.check_layout("admin-overview")
    assert ada.console_errors() == []


async def test_customers_cannot_open_administration_pages(crm: CrmServer, browser: Browser) -> None:
    token = await crm.invite_customer("Otto Other", "otto@example.com")
    async with crm.person(browser, token) as otto:
        await otto.join()
        for path in ("/admin", "/admin/people", "/admin/audit", "/admin/audit/changes", "/admin/webhooks"):
            answer = await otto.page.goto(path)
            assert answer is not None
            assert answer.status == 404, path
