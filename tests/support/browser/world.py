"""A running CRM server, and users with real browsers.

    async with crm_server() as crm:
        async with crm.person(browser, await crm.invite_customer()) as ada:
            await ada.join()
            await ada.page.goto(crm.origin + "/report")

`threefold crm serve` runs as a separate process with a real PostgreSQL. Tests kill it to simulate a lost connection.
"""

from __future__ import annotations

import asyncio
import os
import urllib.error
import urllib.request
from collections.abc import AsyncIterator
from contextlib import AbstractAsyncContextManager, asynccontextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from playwright.async_api import Browser, BrowserContext, Page
from playwright.async_api import Error as PlaywrightError
from playwright.async_api import TimeoutError as PlaywrightTimeout
from psycopg.conninfo import make_conninfo

from tests.support import ROOT
from tests.support.forked import Forked
from tests.support.ports import free_port
from tests.support.postgres.cluster import PASSWORD, SUPERUSER, Cluster, cluster
from tests.support.waiting import Polls, TimedOut, outlast, until
from threefold.kernel.clock import SystemClock
from threefold_crm.datalog.change_hub import ChangeHub
from threefold_crm.edge import invitations
from threefold_crm.model.permissions import SYSTEM
from threefold_crm.model.record_types import RECORD_TYPES
from threefold_crm.records import service as records
from threefold_crm.request_context import Row
from threefold_crm.sql.crm_database import Database

PICTURES = ROOT / "build" / "pictures"
AXE = Path(__file__).parent / "vendor" / "axe.min.js"
_FIND_SPLIT_WORDS = (Path(__file__).parent / "split_words.js").read_text()
_LINE_WIDTH = 250  # pixels: at a width of 360, the shortest line that a text may get in a card, beside an icon
_TIMEOUT_S = 40.0
_NOTE_OPEN_STREAM = """window.EventSource = class extends EventSource {
  constructor(url) { super(url); this.addEventListener("open", () => { window.streamIsOpen = true; }); }
}"""
_CLOSE_TIMEOUT_S = 10.0


@dataclass
class CrmServer:
    cluster: Cluster
    port: int
    extra_settings: str = ""  # appended to the settings file, which ends with the section [crm]
    process: Forked | None = None

    @property
    def origin(self) -> str:
        return f"http://localhost:{self.port}"

    async def start(self) -> None:
        """Start the server, and wait until it answers."""
        pg = self.cluster.server.port
        dsn = make_conninfo(host="127.0.0.1", port=pg, user=SUPERUSER, dbname="postgres")
        config = self.cluster.folder / "threefold.toml"
        config.write_text(
            f'[crm]\nlisten = "127.0.0.1:{self.port}"\npublic_url = "{self.origin}"\ndsn = "{dsn}"\n'
            'password = "env:CRM_PASSWORD"\nsite = "north"\n' + self.extra_settings
        )
        self.process = Forked(
            ["-m", "threefold", "crm", "serve", "--config", config, "--quiet"],
            environment={"CRM_PASSWORD": PASSWORD},
            stderr=self.cluster.folder / "serve.log",
        )
        async for _ in Polls("start of the server", raises=TimedOut):
            if await asyncio.to_thread(self._ready):
                break
            assert self.process.poll() is None, (self.cluster.folder / "serve.log").read_text()[-3000:]

    def _ready(self) -> bool:
        try:
            with urllib.request.urlopen(f"{self.origin}/readyz", timeout=2) as answer:
                return bool(answer.status == 200)
        except (OSError, urllib.error.URLError):
            return False

    def kill(self) -> None:
        if self.process is not None:
            self.process.kill()
            self.process.wait()
            self.process = None

    @asynccontextmanager
    async def database(self) -> AsyncIterator[Database]:
        """A connection like that of a second server. The open pages receive the changes that are made with it."""
        async with Database(self.cluster.dsn(), SystemClock(), size=2) as database:
            live = ChangeHub(database, SystemClock())
            await live.open()
            yield database
            await outlast(0.5)  # the pages reload
            await until(lambda: not live._unsent, "notification of the pages")
            await live.close()

    async def create(self, kind: str, /, **values: Any) -> Row:
        async with self.database() as database, database.write(SYSTEM) as tx:
            return await records.create(tx, RECORD_TYPES[kind], values)

    async def invite_customer(self, name: str = "Carla Customer", email: str = "carla@example.com") -> str:
        contact = await self.create("contacts", full_name=name, email=email)
        async with self.database() as database, database.write(SYSTEM) as tx:
            return (await invitations.invite_contact(tx, contact["id"])).token

    async def invite_administrator(self, name: str = "Ada Admin", email: str = "ada@example.com") -> str:
        async with self.database() as database:
            return await invitations.first_administrator(database, name=name, email=email, again=True)

    async def invite_employee(self, name: str = "Emil Employee", email: str = "emil@example.com") -> str:
        values = {"full_name": name, "email": email, "role": "employee"}
        async with self.database() as database, database.write(SYSTEM) as tx:
            return (await invitations.invite_new(tx, values)).token

    def person(self, browser: Browser, token: str = "", **options: Any) -> AbstractAsyncContextManager[Person]:
        return browser_user(browser, self.origin, token, **options)


@asynccontextmanager
async def browser_user(browser: Browser, origin: str, token: str = "", **options: Any) -> AsyncIterator[Person]:
    """A user with a separate browser context and an authenticator that accepts every request."""
    settings: dict[str, Any] = {"viewport": {"width": 1280, "height": 800}, "reduced_motion": "reduce", **options}
    context = await browser.new_context(base_url=origin, **settings)
    context.set_default_timeout(60_000)  # two cores are shared by many
    page = await context.new_page()
    person = Person(context, page, token)
    page.on("console", lambda message: person.heard(message.type, message.text))
    page.on("pageerror", lambda error: person.console.append(f"pageerror: {error}"))
    try:
        await context.add_init_script(_REPORT_CLICKS)
        devtools = await context.new_cdp_session(page)
        await devtools.send("WebAuthn.enable")
        await devtools.send("WebAuthn.addVirtualAuthenticator", {"options": _AUTHENTICATOR})
        yield person
    finally:
        # Chromium may never confirm this while a page is navigating. The context then ends with the browser.
        with suppress(TimeoutError):
            async with asyncio.timeout(_CLOSE_TIMEOUT_S):
                await context.close()


_FIND_TRUNCATED_CELLS = (
    "cells => cells.filter(cell => cell.scrollWidth > cell.clientWidth + 1).map(cell => cell.textContent.trim())"
)
_FIND_PROTRUDING_BUTTONS = """buttons => buttons.filter(button => {
    const box = button.getBoundingClientRect(), parent = button.parentElement.getBoundingClientRect();
    return button.checkVisibility() && parent.width > 0 && box.width > parent.width + 1;
}).map(button => button.textContent.trim())"""
_FIND_WIDE_TABLES = """tables => tables.filter(table => table.offsetWidth > table.parentElement.clientWidth + 1)
    .map(table => `${table.caption?.textContent}: ${table.offsetWidth} px`)"""
# Content that has scrolled under the header is out of view with or without a toast.
_FIND_COVERED_CONTROLS = """() => [...document.querySelectorAll("a, button, input, summary")].filter(control => {
    if (control.closest(".toast, .skip, dialog, :popover-open") || !control.checkVisibility()) return false;
    const box = control.getBoundingClientRect(), header = document.querySelector(".top");
    const top = Math.max(box.top, header && !header.contains(control) ? header.getBoundingClientRect().bottom : 0);
    return [...document.querySelectorAll(".toast")].map(toast => toast.getBoundingClientRect()).some(toast =>
        toast.left < box.right && box.left < toast.right && toast.top < box.bottom && top < toast.bottom);
}).map(control => control.textContent.trim() || control.name)"""
# A press of the mouse button is one click. The event "click" would count a label twice, and also the Enter key.
# If a reload replaces the element under the mouse, Playwright stops that press at the window, and presses again.
_CLICKED = "the user clicked"
_REPORT_CLICKS = (
    f"document.addEventListener('pointerdown', each => each.isTrusted && console.debug('{_CLICKED}'), true)"
)
_AUTHENTICATOR = {
    "protocol": "ctap2",
    "transport": "internal",
    "hasResidentKey": True,
    "hasUserVerification": True,
    "isUserVerified": True,
    "automaticPresenceSimulation": True,
}


@dataclass
class Person:
    context: BrowserContext
    page: Page
    token: str
    console: list[str] = field(default_factory=list)  # the messages of the browser's console
    clicks: int = 0  # in `page`, across navigations. Typing, `fill` and `select_option` are not clicks.

    async def open_live(self, path: str) -> None:
        """Opens a page, and waits until its live stream is open."""
        await self.page.add_init_script(_NOTE_OPEN_STREAM)
        await self.page.goto(path)
        async for _ in Polls("live stream", raises=TimedOut):
            with suppress(PlaywrightError):  # the page is replaced once the device has proved itself
                if await self.page.evaluate("window.streamIsOpen"):
                    return

    def heard(self, kind: str, text: str) -> None:
        if text == _CLICKED:
            self.clicks += 1
        else:
            self.console.append(f"{kind}: {text}")

    async def join(self) -> None:
        """Accept the invitation with a passkey, and wait for the start page."""
        await self.page.goto(f"/join#{self.token}")
        await self.page.get_by_role("button", name="Continue with a passkey").click()
        await self.page.wait_for_url(lambda url: "/join" not in url)
        await self.page.wait_for_selector(".frame")

    async def press(self, button: str) -> None:
        await self.page.get_by_role("button", name=button).first.click()

    async def sees_heading(self, text: str) -> None:
        """Wait for a page with this heading, which may follow a progress page."""
        try:
            await self.page.get_by_role("heading", name=text).first.wait_for(timeout=_TIMEOUT_S * 1000)
        except PlaywrightTimeout:
            raise AssertionError(f"no heading {text!r} in: {await self.page.inner_text('body')}") from None
        await self.page.wait_for_load_state()

    async def check_layout(self, name: str) -> None:
        """Check that the page fits both widths. With SCREENSHOTS=1, also save pictures of it in both themes."""
        before = self.page.viewport_size
        for width, height in ((1280, 800), (360, 740)):
            await self.page.set_viewport_size({"width": width, "height": height})
            if os.environ.get("SCREENSHOTS"):
                await self._save_screenshots(name, width, height)
            wide = await self.page.evaluate("document.documentElement.scrollWidth")
            assert wide <= width, f"{name} is {wide} wide at {width} px"
            truncated = (
                await self.page.eval_on_selector_all(".table.stacks td", _FIND_TRUNCATED_CELLS) if width == 360 else []
            )
            assert truncated == [], f"{name} truncates cells at {width} px: {truncated}"
            scrolling = await self.page.eval_on_selector_all("table", _FIND_WIDE_TABLES) if width == 1280 else []
            assert scrolling == [], f"{name} has tables that do not fit at {width} px: {scrolling}"
            covered = await self.page.evaluate(_FIND_COVERED_CONTROLS)
            assert covered == [], f"{name} has toasts that cover controls at {width} px: {covered}"
            protruding = await self.page.eval_on_selector_all(".button", _FIND_PROTRUDING_BUTTONS)
            assert protruding == [], f"{name} has buttons wider than their place at {width} px: {protruding}"
            split = await self.page.evaluate(_FIND_SPLIT_WORDS, _LINE_WIDTH) if width == 360 else []
            assert split == [], f"{name} splits words at {width} px: {split}"
        if before is not None:
            await self.page.set_viewport_size(before)

    async def _save_screenshots(self, name: str, width: int, height: int) -> None:
        tall = await self.page.evaluate("document.documentElement.scrollHeight")
        await self.page.set_viewport_size({"width": width, "height": max(height, min(tall, 4000))})
        for theme in ("dark", "light"):
            await self.page.emulate_media(color_scheme=theme)
            await self.page.screenshot(path=PICTURES / f"{name}-{width}-{theme}.png")

    async def check_accessibility(self) -> None:
        """Check that axe reports no serious problem. The dark theme changes only colours, so only they are repeated."""
        if not await self.page.evaluate("'axe' in window"):
            await self.page.evaluate(AXE.read_text())
        for theme, options in (("light", {}), ("dark", {"runOnly": ["color-contrast", "link-in-text-block"]})):
            await self.page.emulate_media(color_scheme=theme)
            found = await self.page.evaluate(
                "options => axe.run(document, {resultTypes: ['violations'], ...options})"
                ".then(({violations}) => violations"
                ".filter(({impact}) => impact === 'serious' || impact === 'critical')"
                ".map(({id, nodes}) => `${id}: ` + nodes.map(({target}) => target.join(' ')).join(', ')))",
                options,
            )
            assert found == [], f"{self.page.url} ({theme}): {found}"
        await self.page.emulate_media(color_scheme="light")

    def console_errors(self) -> list[str]:
        """The errors of the browser's console: violations of the content security policy, and invalid values."""
        bad = ("Content Security Policy", "does not conform to the required format")
        return [text for text in self.console if text.startswith("pageerror") or any(words in text for words in bad)]


@asynccontextmanager
async def crm_server(extra_settings: str = "") -> AsyncIterator[CrmServer]:
    async with cluster(18) as primary:
        crm = CrmServer(primary, free_port(), extra_settings)
        try:
            await crm.start()
            yield crm
        finally:
            crm.kill()
