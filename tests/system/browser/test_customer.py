"""The customer's pages: enrolling a device, reporting issues, working offline, and a revoked device."""

from __future__ import annotations

from collections.abc import AsyncIterator
from urllib.parse import urlencode

import pytest
import pytest_asyncio
from playwright.async_api import Browser, expect

from tests.support.browser.world import CrmServer, Person
from threefold_crm.cases import cases
from threefold_crm.edge import devices
from threefold_crm.model.permissions import SYSTEM
from threefold_crm.model.record_types import RECORD_TYPES

pytestmark = pytest.mark.asyncio(loop_scope="module")


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def carla(crm: CrmServer, browser: Browser) -> AsyncIterator[Person]:
    """A customer whose device the first test enrols, and the others use."""
    await crm.create("products", sku="ROU-1", name="Router K41", category="Router", price_cents=129_900)
    async with crm.person(browser, await crm.invite_customer()) as person:
        yield person


async def test_a_customer_enrols_a_device_with_a_passkey(carla: Person) -> None:
    page = carla.page
    await page.goto(f"/join#{carla.token}")
    await expect(page.get_by_role("heading", name="Welcome, Carla")).to_be_visible()
    assert carla.token not in page.url, "the address still shows the token"
    await carla.check_accessibility()
    await carla.check_layout("customer-join")
    await page.get_by_role("button", name="Continue with a passkey").click()
    await expect(page.get_by_role("heading", name="No issues yet")).to_be_visible(timeout=20_000)
    await carla.check_accessibility()
    await carla.check_layout("customer-nothing-yet")
    kept = await page.evaluate(
        "threefold.device.key().then(({privateKey}) => crypto.subtle.exportKey('pkcs8', privateKey))"
        ".then(() => 'readable', (error) => error.name)"
    )
    assert kept == "InvalidAccessError", "the key can be exported from the device"


async def test_an_invitation_works_only_once(crm: CrmServer, browser: Browser, carla: Person) -> None:
    async with crm.person(browser) as other:
        await other.page.goto(f"/join#{carla.token}")
        await expect(other.page.get_by_role("heading", name="This link does not work")).to_be_visible()
        await expect(other.page.get_by_role("alert")).to_contain_text("used")
        await other.page.goto("/")
        await expect(other.page.get_by_role("heading", name="This device is not registered")).to_be_visible()
        await other.check_accessibility()
        await other.check_layout("customer-not-enrolled")


async def test_a_refused_password_is_explained_at_its_field(crm: CrmServer, browser: Browser) -> None:
    token = await crm.invite_customer("Paul Password", "paul@example.com")
    async with crm.person(browser) as paul:
        await paul.page.goto(f"/join#{token}")
        await paul.page.get_by_text("Use a password instead").click()
        await paul.page.locator("[name=password]").fill("a" * 12)
        await paul.page.get_by_role("button", name="Continue with a password").click()
        await expect(paul.page.locator("[data-error=password]")).to_contain_text("more than four different characters")


async def test_a_reply_appears_on_the_open_page_of_an_issue(crm: CrmServer, carla: Person) -> None:
    page = carla.page
    await page.goto("/")
    await page.get_by_role("link", name="Report an issue").first.click()
    await page.get_by_label("Something needs repair").check()
    await page.get_by_label("Product").select_option(label="Router K41 (ROU-1)")
    await page.get_by_role("button", name="Send", exact=True).click()
    await expect(page.get_by_text("Please enter a subject")).to_be_visible()
    await carla.check_accessibility()
    await page.get_by_label("Subject").fill("It blinks <b>red</b>")
    await page.get_by_label("Description").fill("Since this morning.\nWe restarted it twice.")
    await carla.check_layout("customer-report")
    await page.get_by_role("button", name="Send", exact=True).click()
    await expect(page.get_by_role("heading", name="It blinks <b>red</b>")).to_be_visible()
    assert carla.console_errors() == []

    await carla.open_live(page.url)
    await page.get_by_label("Your reply").fill("half a sen")
    kind, id_ = page.url.rsplit("/", 2)[1:]
    async with crm.database() as database, database.write(SYSTEM) as tx:
        await cases.answer(
            tx, RECORD_TYPES[kind], id_, "We send you another.", channel="mail", internal=False, status="done"
        )
        await cases.answer(tx, RECORD_TYPES[kind], id_, "He broke it himself.", channel="note", internal=True)
    await expect(page.get_by_text("We send you another.")).to_be_visible(timeout=10_000)
    assert await page.get_by_text("He broke it himself.").count() == 0
    await expect(page.get_by_text("Done", exact=True)).to_be_visible()
    assert await page.locator("#body").input_value() == "half a sen", "the entered text was lost"
    await page.locator("label[for=stars-4]").click()
    await expect(page.get_by_text("Thank you. You can change your rating:")).to_be_visible()
    await carla.check_accessibility()
    await carla.check_layout("customer-case")
    (row,) = await crm.cluster.sql("SELECT satisfaction FROM crm.requests")
    assert row == (4,)


async def test_issues_that_are_written_offline_are_sent_once(crm: CrmServer, carla: Person) -> None:
    page = carla.page
    await page.goto("/report")
    crm.kill()
    await page.get_by_label("Subject").fill("The door is stuck")
    await page.get_by_label("Description").fill("It does not open.")
    await page.get_by_role("button", name="Send", exact=True).click()
    await expect(page.locator("[data-form-note]")).to_contain_text("is saved on this device")
    await expect(page.locator("#outbox-badge .badge")).to_have_text("1")
    await carla.check_layout("customer-kept")

    await page.goto("/")  # the server does not answer: the offline page is shown
    await expect(page.get_by_role("heading", name="Our service is interrupted")).to_be_visible()
    await expect(page.locator("[data-entry]")).to_contain_text("The door is stuck")
    await page.get_by_label("Subject").fill("The bell is silent")
    await page.get_by_label("Description").fill("It does not ring.")
    await carla.check_accessibility()
    await carla.check_layout("customer-offline")
    await page.get_by_role("button", name="Send", exact=True).click()
    await expect(page.locator("[data-entry]")).to_have_count(2)

    await crm.start()
    await expect(page.get_by_role("link", name="The bell is silent")).to_be_visible(timeout=45_000)
    await expect(page.get_by_role("link", name="The door is stuck")).to_be_visible()
    await expect(page.locator("[data-entry]")).to_have_count(0)
    await page.evaluate("Promise.all([1, 2, 3].map(() => threefold.outbox.send({force: true})))")
    rows = await crm.cluster.sql("SELECT subject, count(*) FROM crm.queries GROUP BY subject ORDER BY subject")
    assert rows == [("The bell is silent", 1), ("The door is stuck", 1)]
    await carla.check_layout("customer-issues")


async def test_a_lost_reply_does_not_duplicate_an_issue(crm: CrmServer, carla: Person) -> None:
    """The server filed the issue, but all replies were lost. Repeated requests have the same idempotency key."""
    page = carla.page
    await page.goto("/report")
    await page.get_by_label("Subject").fill("Only once, please")
    await page.get_by_label("Description").fill("Thank you.")
    # Without Background Sync, because the service worker would also send the request, and receive the reply.
    await page.evaluate("Object.defineProperty(ServiceWorkerRegistration.prototype, 'sync', {value: undefined})")
    await page.evaluate(
        "(() => { const sent = fetch; self.losing = true; self.fetch = async (...what) => { const answer = await"
        " sent(...what); if (self.losing && what[0].method === 'POST') throw new TypeError('lost');"
        " return answer; }; })()"
    )
    await page.get_by_role("button", name="Send", exact=True).click()
    await expect(page.locator("#outbox-badge .badge")).to_have_text("1")
    await page.evaluate("threefold.outbox.send({force: true})")  # as after a reconnection
    await expect(page.locator("#outbox-badge .badge")).to_have_text("1")
    await page.evaluate("self.losing = false; threefold.outbox.send({force: true})")
    await expect(page.locator("#outbox-badge")).to_be_hidden()
    assert await crm.cluster.sql("SELECT count(*) FROM crm.queries WHERE subject = 'Only once, please'") == [(1,)]


async def test_a_refused_issue_does_not_block_others_and_can_be_corrected(crm: CrmServer, carla: Person) -> None:
    page = carla.page
    await page.goto("/outbox")
    await expect(page.get_by_role("heading", name="The outbox is empty")).to_be_visible()
    bad = {"key": "bad-key-1", "url": "/report", "page": "/report", "what": "Report", "title": "Too little", "at": 1}
    good = {**bad, "key": "good-key-2", "title": "Enough", "at": 2}
    fields = [["about", "question"], ["subject", "Too little"], ["body", ""]]
    await page.evaluate(
        "([bad, good]) => threefold.outbox.add(bad).then(() => threefold.outbox.add(good))",
        [
            {**bad, "fields": fields},
            {**good, "fields": [["about", "question"], ["subject", "Enough"], ["body", "All is said."]]},
        ],
    )
    await page.evaluate("threefold.outbox.send({force: true})")
    await expect(page.locator('[data-entry="bad-key-1"]')).to_contain_text("Rejected")
    await expect(page.locator("[data-entry]")).to_have_count(1)
    await expect(page.locator("[data-entry]")).to_contain_text("describe the issue")
    await carla.check_accessibility()
    await carla.check_layout("customer-refused")
    await page.get_by_role("button", name="Edit").click()
    await expect(page.get_by_label("Subject")).to_have_value("Too little")
    await expect(page.get_by_text("Please describe the issue")).to_be_visible()
    await page.get_by_label("Description").fill("Now it is enough.")
    # Offline, with no space on the device for the corrected issue: the old one stays until the new one is saved.
    full = (
        "() => { self.add = threefold.outbox.add; threefold.outbox.add = () => Promise.reject(new Error('no room')); }"
    )
    await page.evaluate(full)
    await page.context.set_offline(True)
    await page.get_by_role("button", name="Send", exact=True).click()
    await expect(page.get_by_text("could not be saved on this device")).to_be_visible()
    assert await page.evaluate("threefold.outbox.all().then((entries) => entries.map(({key}) => key))") == ["bad-key-1"]
    await page.evaluate("() => { threefold.outbox.add = self.add; }")
    await page.context.set_offline(False)
    await page.get_by_role("button", name="Send", exact=True).click()
    await page.wait_for_url("**/cases/queries/*")
    await expect(page.locator("#outbox-badge")).to_be_hidden()
    rows = await crm.cluster.sql("SELECT subject FROM crm.queries WHERE subject IN ('Enough', 'Too little') ORDER BY 1")
    assert rows == [("Enough",), ("Too little",)]


async def test_customers_see_products_and_their_devices(carla: Person) -> None:
    page = carla.page
    await page.goto("/products")
    await page.get_by_label("Search products").fill("rout")
    await expect(page.get_by_role("link", name="Router K41")).to_be_visible()
    await expect(page.get_by_text("€ 1,299.00")).to_be_visible()
    await carla.check_layout("customer-products")
    await page.get_by_label("Search products").fill("nothing of that name")
    await expect(page.get_by_role("heading", name="No products found")).to_be_visible()
    await page.goto("/me")
    await expect(page.locator("[data-devices]")).to_contain_text("This device")
    await carla.check_accessibility()
    await carla.check_layout("customer-me")
    assert carla.console_errors() == []


async def test_another_site_cannot_make_this_device_sign_a_change(crm: CrmServer, carla: Person) -> None:
    """The service worker signs our own requests. It must not sign those that other sites start."""
    form = (
        f'<form method="post" action="{crm.origin}/report"><input name="about" value="question">'
        '<input name="subject" value="forged"><input name="body" value="forged"></form><button>go</button>'
    )
    page = await carla.context.new_page()
    await page.route("http://elsewhere.test/", lambda route: route.fulfill(body=form, content_type="text/html"))
    await page.goto("http://elsewhere.test/")
    async with page.expect_navigation(url=f"{crm.origin}/report") as navigation:
        await page.evaluate("document.querySelector('form').submit()")
    answer = await navigation.value
    assert answer is not None
    assert answer.status == 403
    assert await crm.cluster.sql("SELECT count(*) FROM crm.queries WHERE subject = 'forged'") == [(0,)]
    await page.close()


async def test_a_customer_signs_out_and_in_again(carla: Person) -> None:
    page = carla.page
    await page.goto("/")
    await page.get_by_role("button", name="You and this device").click()
    await page.get_by_role("button", name="Sign out").click()
    await expect(page.get_by_role("heading", name="Sign in")).to_be_visible()
    await carla.check_accessibility()
    await carla.check_layout("customer-signin")
    await page.goto("/products")
    await page.get_by_role("button", name="Sign in with a passkey").click()
    await page.wait_for_url("**/products")


@pytest.mark.parametrize(
    "to", ["/\t/elsewhere.example/", "/\n\\elsewhere.example", "//elsewhere.example", "javascript:0"]
)
async def test_signing_in_never_redirects_to_another_site(crm: CrmServer, carla: Person, to: str) -> None:
    """Browsers remove tabs and line ends from addresses before they parse them."""
    await carla.page.goto(f"/signin?{urlencode({'to': to})}")
    await carla.page.get_by_role("button", name="Sign in with a passkey").click()
    await carla.page.wait_for_url(lambda url: "/signin" not in url)
    assert carla.page.url == f"{crm.origin}/"


async def test_a_page_without_the_service_worker_starts_it_again(carla: Person) -> None:
    page = carla.page
    await page.goto("/products")
    for _ in range(4):  # more often than the limit for reloads that fail
        await page.evaluate("navigator.serviceWorker.getRegistration().then((found) => found.unregister())")
        await page.goto("/products")  # the page without data starts the worker again, and reloads
        await expect(page.get_by_role("heading", name="Products")).to_be_visible(timeout=20_000)
        await page.wait_for_load_state()


async def test_a_revoked_device_is_signed_out_immediately(crm: CrmServer, carla: Person) -> None:
    page = carla.page
    await carla.open_live("/")

    async with crm.database() as database, database.write(SYSTEM) as tx:
        (found,) = await (await tx.connection.execute("SELECT id, user_id FROM edge.devices")).fetchall()
        await devices.revoke(tx, found["user_id"], found["id"])
    await page.wait_for_url("**/signin?*", timeout=10_000)
    await page.goto("/products")
    await page.get_by_role("button", name="Sign in with a passkey").click()
    await expect(page.get_by_role("heading", name="This device is not registered")).to_be_visible()
    await expect(page.get_by_text("was revoked")).to_be_visible()
