"""Five seconds after protection ends, no page of the console or the CRM claims it.

`threefold status` sees most ends at once. It needs ten seconds for stores that answer but refuse writes, and for a
frozen files agent. For those, the five seconds count from its first report.
"""

from __future__ import annotations

import asyncio
import html
import os
import re
import signal
from collections.abc import AsyncIterator, Callable
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from dataclasses import dataclass
from functools import partial
from urllib.parse import urljoin

import pytest
import pytest_asyncio
from playwright.async_api import Browser, expect
from playwright.async_api import Error as BrowserError

from tests.health.status.test_status import _commit, _run_sql
from tests.support.browser.world import CrmServer, Person, browser_user
from tests.support.console import RunningConsole, console, request
from tests.support.ports import free_port
from tests.support.sites.protect_process import Process, Site, site
from tests.support.storage.files import write_files
from tests.support.waiting import HANG_S, outlast, until
from threefold.features.console.shown_systems import CURRENT_S
from threefold.features.registered import FEATURES
from threefold.health.status.collector import read_protection
from threefold.protect.components import open_unchecked
from threefold.settings.sections.sections import load

pytestmark = pytest.mark.asyncio(loop_scope="module")

LIMIT_S = 5.0
STANDBYS = "FIRST 2 (threefold, threefold_files)"
CLAIM = re.compile(
    r"\bProtected\b|(\bis|\bare|:|\d) protected\b"
    r"|[Ee]ach save is on two|[Nn]o save would be lost"
)
_MENU = re.compile(r'<nav class="console-menu".*?</nav>', re.DOTALL)
# After the page's own timers that are due, so that a busy machine does not read it before them.
_VISIBLE_TEXT = "new Promise(resolve => setTimeout(() => resolve(document.body.innerText), 300))"


@dataclass
class World:
    here: Site
    leader: Process
    agent: Process
    console: RunningConsole
    operator: Person  # has the overview open
    employee: Person

    async def reasons(self) -> str:
        """Why `threefold status` does not say "protected"; empty if it does."""
        async with open_unchecked(load(self.here.config), None) as parts:
            assessment = (await read_protection(parts, FEATURES)).assessment
        return "" if assessment.protected else "; ".join(each.text for each in assessment.reasons)

    async def until_reason(self, reason: str) -> None:
        async def says() -> bool:
            return reason in await self.reasons()

        await until(says, reason)

    async def until_protected(self) -> None:
        """Each page has the chance to keep an outdated claim."""
        protected = self.operator.page.get_by_role("heading", name="Protected", exact=True)
        await expect(protected).to_be_visible(timeout=HANG_S * 1000)
        await until(self.crm_claims, "protection in the CRM", every=0.5)
        await until(self.claims, "protection in the console")

    async def crm_claims(self) -> bool:
        """A new page has the state without a delay by the event stream."""
        page = self.employee.page
        try:
            await page.goto("/queue")
        except BrowserError as error:  # the page for an unavailable database leaves by itself when that returns
            if "interrupted by another navigation" not in error.message and "ERR_ABORTED" not in error.message:
                raise
        await page.wait_for_selector(".frame, .away, .alone")  # the others: without the database
        return await page.locator('[data-protection="protected"]').count() > 0

    async def claims(self) -> dict[str, str]:
        """The claim in each page of the menu and in their live parts, by URL."""
        menu = _MENU.findall((await self.console.get()).html)[0]
        pages = await self._read(re.findall(r'href="([^"]*)"', menu))
        parts = await self._read([url for page in pages.values() for url in re.findall(r'data-live="([^"]*)"', page)])
        texts = {url: html.unescape(re.sub(r"<[^>]*>", " ", page)) for url, page in (pages | parts).items()}
        return {url: found[0] for url, text in texts.items() if (found := CLAIM.search(text))}

    async def _read(self, paths: list[str]) -> dict[str, str]:
        urls = {urljoin(self.console.link, html.unescape(path)) for path in paths}
        answers = await asyncio.gather(*map(request, urls))
        assert not [each.text for each in answers if "Internal error" in each.text]
        return {url: each.html for url, each in zip(urls, answers, strict=True)}


@asynccontextmanager
async def _world(browser: Browser, more: str = "") -> AsyncIterator[World]:
    async with site() as here:
        os.environ.update(here.environment())
        server, crm = here.primary.server, CrmServer(here.primary, free_port())
        del server.settings["synchronous_standby_names"]  # a command-line setting would override ALTER SYSTEM
        await server.stop("fast")
        await server.start()
        write_files(here.home, {"media/a.pdf": b"a"})
        here.configure(
            more=f'{more}\n[[files]]\nname = "media"\npath = "media"\n[crm]\nlisten = "127.0.0.1:{crm.port}"\n'
            f'public_url = "{crm.origin}"\ndsn = "{here.login()}"\npassword = "env:PRIMARY_PASSWORD"\n'
        )
        serving, leader = here.run("crm", "serve", log="crm"), await here.protect()
        agent = here.run("files", "run", log="files")
        await serving.wait_for_output("the CRM is at")
        await here.done("snapshot")
        await here.primary.set(synchronous_standby_names=STANDBYS)
        async with (
            console(here) as running,
            browser_user(browser, running.link) as operator,
            crm.person(browser, await crm.invite_administrator()) as employee,
        ):
            await employee.join()
            await operator.page.goto(running.url())
            yield World(here, leader, agent, running, operator, employee)


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def world(browser: Browser) -> AsyncIterator[World]:
    async with _world(browser) as made:
        yield made


@asynccontextmanager
async def _stores_killed(world: World, *, full: bool = False) -> AsyncIterator[None]:
    stores = [world.here.stores[name] for name in ("S2", "S3")]
    min_free = stores[0].min_free

    async def restart(free: int) -> None:
        for store in stores:
            store.kill()
            store.min_free = free
            store.start()
            await store.ready()

    for store in stores:
        store.kill()
    if full:
        await restart(2**60)
        await world.until_reason("S3 takes no writes")
    try:
        yield
    finally:
        await restart(min_free)


@asynccontextmanager
async def _frozen(world: World, *names: str, seen_as: str = "") -> AsyncIterator[None]:
    parts = {"leader": world.leader, "agent": world.agent, **world.here.stores}
    for name in names:
        parts[name].signal(signal.SIGSTOP)
    try:
        if seen_as:
            await world.here.primary.sql("SELECT pg_logical_emit_message(false, 'test', '', true)")
            await world.until_reason(seen_as)
        yield
    finally:
        for name in names:
            parts[name].signal(signal.SIGCONT)


@asynccontextmanager
async def _leader_ended(world: World, number: int) -> AsyncIterator[None]:
    world.leader.signal(number)
    await world.leader.ended()
    try:
        yield
    finally:
        world.leader = await world.here.protect()


@asynccontextmanager
async def _agent_killed(world: World) -> AsyncIterator[None]:
    world.agent.kill()
    connected = "SELECT FROM pg_stat_replication WHERE application_name = 'threefold_files'"

    async def is_gone() -> bool:
        return not await world.here.primary.sql(connected)

    await until(is_gone, "end of the agent's connection")
    try:
        yield
    finally:
        world.agent = world.here.run("files", "run", log="files")


@asynccontextmanager
async def _primary_stopped(world: World) -> AsyncIterator[None]:
    await world.here.primary.server.stop("immediate")
    try:
        yield
    finally:
        await world.here.primary.server.start()


@asynccontextmanager
async def _setting(world: World, change: str, back: str) -> AsyncIterator[None]:
    await _run_sql(world.here, change)
    try:
        yield
    finally:
        await _run_sql(world.here, back)


def _names(value: str) -> Callable[[World], AbstractAsyncContextManager[None]]:
    statement = "ALTER SYSTEM SET synchronous_standby_names = '{}'"
    return partial(_setting, change=statement.format(value), back=statement.format(STANDBYS))


def _commit_setting(of: str) -> Callable[[World], AbstractAsyncContextManager[None]]:
    return partial(
        _setting, change=f"ALTER {of} SET synchronous_commit = off", back=f"ALTER {of} RESET synchronous_commit"
    )


WAYS = {
    "two stores frozen": lambda world: _frozen(world, "S2", "S3"),
    "DRaaS server killed": lambda world: _leader_ended(world, signal.SIGKILL),
    "standby names cleared": _names(""),
    "synchronous_commit off": _commit_setting("SYSTEM"),
    "files agent killed": _agent_killed,
    "primary down": _primary_stopped,
}
FURTHER_WAYS = {
    "two stores killed": _stores_killed,
    "two stores full": partial(_stores_killed, full=True),
    "three stores frozen": lambda world: _frozen(world, "S1", "S2", "S3"),
    "DRaaS server stopped": lambda world: _leader_ended(world, signal.SIGTERM),
    "DRaaS server frozen": lambda world: _frozen(world, "leader"),
    "files agent frozen": lambda world: _frozen(world, "agent", seen_as="has stopped confirming"),
    "files not awaited": _names("ANY 1 (threefold)"),
    "any standby suffices": _names("ANY 1 (threefold, threefold_files)"),
    "a missing standby is required": _names("FIRST 3 (threefold, threefold_files, other)"),
    "synchronous_commit off for a database": _commit_setting("DATABASE postgres"),
    "synchronous_commit off for all roles": _commit_setting("ROLE ALL"),
}


async def _expect_no_claim(world: World) -> None:
    """Call it after the change."""
    limit = asyncio.create_task(outlast(LIMIT_S))
    await outlast(CURRENT_S)
    claims, reasons = await asyncio.gather(world.claims(), world.reasons())
    assert reasons
    assert claims == {}, reasons
    await limit
    assert not CLAIM.search(await world.operator.page.evaluate(_VISIBLE_TEXT)), reasons
    assert not await world.crm_claims(), reasons


@pytest.mark.parametrize("way", [*WAYS, *FURTHER_WAYS])
async def test_no_page_claims_protection(world: World, way: str) -> None:
    await world.until_protected()
    async with (WAYS | FURTHER_WAYS)[way](world):
        await _expect_no_claim(world)


async def test_the_first_screen_answers_and_a_frozen_console_claims_nothing(world: World) -> None:
    operator, page = world.operator, world.operator.page
    await world.until_protected()
    await operator.check_layout("console-overview")
    await operator.check_accessibility()
    world.console.process.signal(signal.SIGSTOP)
    try:
        await outlast(LIMIT_S)
        assert not CLAIM.search(await page.evaluate(_VISIBLE_TEXT))
    finally:
        world.console.process.signal(signal.SIGCONT)
    await page.set_viewport_size({"width": 360, "height": 640})
    async with _frozen(world, "leader"):
        await expect(page.get_by_role("heading", name="Nobody can save")).to_be_in_viewport(timeout=HANG_S * 1000)
        await expect(page.locator(".verdict .remedy").first).to_be_in_viewport(ratio=1)
        await operator.check_layout("console-overview-unprotected")
        await operator.check_accessibility()


async def test_the_address_without_a_link_opens_the_link_that_the_browser_has_used(world: World) -> None:
    address, stranger = urljoin(world.console.link, "/"), await world.employee.page.context.new_page()
    await stranger.goto(address)
    await expect(stranger.get_by_role("heading")).to_have_text("The console opens only with its link")
    await stranger.close()
    await world.operator.page.goto(address, wait_until="commit")
    await expect(world.operator.page).to_have_url(world.console.url())


async def test_no_page_claims_protection_while_commits_go_to_the_spool(browser: Browser) -> None:
    async with _world(browser, '[failover]\nwithout_quorum = "spool"\nspool_dir = "spool"') as world:
        await world.until_protected()
        async with _stores_killed(world):
            await _run_sql(world.here, "ALTER SYSTEM SET synchronous_standby_names = 'ANY 1 (threefold)'")
            await _commit(world.here, "")
            await world.until_reason("own disk")
            await _expect_no_claim(world)
