"""Two sites on this machine, for the demos of a fail-over and of an incident: start, destroy and rebuild them.

The CRM's edge server runs at neither site, as it would behind a public address.
"""

from __future__ import annotations

import asyncio
import shutil
import signal
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final

import psycopg

from threefold.host.init.create import BUCKET
from threefold.host.up.stack import PRIMARY, Stack
from threefold.host.up.supervised_child import Child, start
from threefold.kernel.clock import Clock
from threefold.kernel.errors import Unavailable
from threefold.postgres.server.process import Server
from threefold.protect.components import Components, journal_of, open_parts
from threefold.protect.reports.leader_beacon import read_leader
from threefold.protect.sites.agent_beacon import SiteAgentStatus, read_agent
from threefold.protect.sites.switch_journal import SwitchJournal
from threefold.settings.home import Home
from threefold.storage.server.server_process import create_bucket
from threefold_crm.demo.customers import FILED, Customers, QuestionsVerdict
from threefold_crm.demo.narrator import DemoPicture, Narrator
from threefold_crm.edge.device_client import DeviceClient

CUSTOMERS: Final = 6
READY_TIMEOUT_S: Final = 180.0  # for busy machines; it takes seconds on an idle one
POLL_S: Final = 0.1
_HEALTHY_S: Final = 6.0
_PICTURE_S: Final = 0.5


@dataclass(slots=True)
class SwitchMeasurements:
    """The measurements of one switch. Times are seconds since its beginning: the disaster, or the order."""

    steps: dict[str, float] = field(default_factory=dict)
    detected: float = 0.0  # the agent reported the failure; 0 for a planned switch
    first_filed: float | None = None  # the first question that the new site filed
    all_filed: float | None = None  # no question is waiting in the stores
    longest_wait: float = 0.0  # from a question to its confirmation
    filed: int = 0
    taken: int = 0
    unanswered: int = 0  # questions without a confirmation at the end: must be 0
    looks: int = 0
    blind: int = 0  # how often customers could not see their own cases


@dataclass(slots=True)
class FailoverOutcome:
    """The results of all acts."""

    failover: SwitchMeasurements = field(default_factory=SwitchMeasurements)
    failback: SwitchMeasurements = field(default_factory=SwitchMeasurements)
    verdict: QuestionsVerdict | None = None
    sentence: str = ""  # the failure detector's description
    rebuilt_seconds: float = 0.0

    @property
    def exact(self) -> bool:
        """Whether every confirmed question is in the database, and every question was confirmed."""
        switches = (self.failover, self.failback)
        kept = self.verdict is not None and self.verdict.exact
        return kept and all(measured.unanswered == 0 and measured.blind == 0 for measured in switches)


@dataclass(slots=True)
class TwoSites:
    """The state that the acts share."""

    home: Home
    stack: Stack
    parts: Components
    journal: SwitchJournal
    narrator: Narrator
    clock: Clock
    customers: Customers
    gone: set[str] = field(default_factory=set)
    deletions: list[asyncio.Task[None]] = field(default_factory=list)  # deletes the data of the destroyed site
    more: list[Child] = field(default_factory=list)
    outcome: FailoverOutcome = field(default_factory=FailoverOutcome)

    @property
    def sites(self) -> tuple[str, str]:
        one, other = self.home.settings.sites()
        return one.name, other.name

    async def agent(self, site: str) -> SiteAgentStatus | None:
        return await read_agent(self.parts.stores, site, self.parts.keyring)

    async def begin(self, name: str, *arguments: str) -> None:
        """Start another `threefold` process on this folder."""
        command = ["threefold", *arguments, "--config", str(self.home.config)]
        self.more.append(await start(name, command, lambda _, __: None, log_file=self.home.log_file(name)))

    def writable_conninfo(self) -> str:
        """A connection string for the site that accepts writes."""
        ports = f"{self.home.primary_port},{self.home.settings.recovery.listen.rpartition(':')[2]}"
        own = psycopg.conninfo.make_conninfo(self.home.crm_conninfo(), host="127.0.0.1,127.0.0.1", port=ports)
        return psycopg.conninfo.make_conninfo(own, target_session_attrs="read-write")


@asynccontextmanager
async def running_sites(folder: Path, narrator: Narrator, clock: Clock, *, keep: bool) -> AsyncIterator[TwoSites]:
    home = Home.at(folder)
    crm = home.settings.crm
    if crm is None:
        raise Unavailable("the settings of this folder have no [crm] section")
    stack = Stack(home, clock, lambda _, __: None, logs_to_files=True)
    async with open_parts(home.settings) as parts:
        customers = Customers(crm.public_url, clock)
        demo = TwoSites(home, stack, parts, journal_of(parts, by="demo"), narrator, clock, customers)
        drawing = asyncio.create_task(_draw(demo))
        over = False
        try:
            yield demo
            over = True
        finally:
            drawing.cancel()
            customers.cancel()
            await asyncio.gather(drawing, *demo.deletions, return_exceptions=True)
            if not (keep and over):
                await asyncio.gather(*(child.stop() for child in demo.more))
                await stack.stop()
                for data in (home.primary, home.folder / "recovered"):
                    Server(stack.primary.server.binaries, data, 0).kill()


async def start_sites(demo: TwoSites) -> DeviceClient:
    """Start everything, with a sample company and customers who ask. Returns the administrator's device."""
    narrator, stack = demo.narrator, demo.stack
    one, other = demo.sites
    narrator.doing("starting three storage servers, PostgreSQL and the protection service")
    await stack.start_stores()
    await stack.start_primary()
    await stack.start_standby()
    await stack.start_protect()
    await demo.begin("sentinel", "sentinel", "--name", "third-place", "--site", "elsewhere")
    narrator.doing("creating a CRM with a sample company, and a snapshot of it")
    people = await stack.run("crm sample")
    await stack.start_crm()
    await stack.run("snapshot")
    narrator.doing(f"restoring the standby at {other} from the stores")
    await until_standby_ready(demo, other)
    narrator.say(f"protected: {one} accepts writes, a standby follows at {other}, three storage servers vote")
    return await _enrol(demo, people["links"]["administrator"])


async def until_standby_ready(demo: TwoSites, site: str) -> None:
    until = demo.clock.monotonic() + READY_TIMEOUT_S
    while True:
        agent = await demo.agent(site)
        if agent is not None and agent.copy_ready and agent.role == "standby":
            return
        if demo.clock.monotonic() > until:
            why = agent.copy_why if agent else "its agent does not report"
            raise Unavailable(f"the standby at {site} is not ready after {READY_TIMEOUT_S:.0f} s: {why}")
        await demo.clock.sleep(POLL_S)


async def _enrol(demo: TwoSites, link: str) -> DeviceClient:
    """Let an administrator invite customers. Each one enrols a device and asks questions from then on."""
    crm = demo.home.settings.crm
    employee = DeviceClient(crm.public_url if crm else "", demo.clock)
    await asyncio.to_thread(employee.enrol, link, "support desk")
    found: list[dict[str, Any]] = []
    page = await asyncio.to_thread(employee.ask, "GET", "/api/v1/contacts?limit=60")
    for contact in page.json()["items"]:
        with suppress(Unavailable):  # a contact that is already invited, or has no address
            asked = {"contact_id": contact["id"]}
            made = await asyncio.to_thread(employee.ask, "POST", "/connect/invitations", asked)
            found.append({"name": contact["full_name"], "link": made.json()["url"]})
        if len(found) == CUSTOMERS:
            break
    for customer in found:
        await demo.customers.enrol(customer["name"], customer["link"])
    return employee


async def customers_ask(demo: TwoSites) -> None:
    narrator, record = demo.narrator, demo.customers.record
    await demo.clock.sleep(_HEALTHY_S)
    waits = sorted(each.confirmed_at - each.asked for each in record.questions if each.status)
    if not waits:
        raise Unavailable("no customer's question was filed")
    narrator.say(
        f"{CUSTOMERS} customers ask one question after another: {record.count(FILED)} are filed, "
        f"each within {waits[-1] * 1000:.0f} ms, half within {waits[len(waits) // 2] * 1000:.0f} ms"
    )


async def destroy_site(demo: TwoSites) -> float:
    """Destroy the first site's PostgreSQL and the store S2. Returns the monotonic time of the disaster."""
    one, _ = demo.sites
    destroyed_at = demo.clock.monotonic()  # measured from the signals, and not from the end of the last process
    for destroyed in await asyncio.to_thread(_destroy, demo):
        demo.deletions.append(asyncio.create_task(asyncio.to_thread(shutil.rmtree, destroyed)))
    demo.narrator.say(f"{one} and S2 are destroyed")
    return destroyed_at


def _destroy(demo: TwoSites) -> list[Path]:
    """Returns the folders to delete. They are renamed first, because deleting a gigabyte takes seconds."""
    demo.gone |= {PRIMARY, "S2"}
    demo.stack.children["S2"].send(signal.SIGKILL)
    demo.stack.primary.server.kill()
    destroyed = []
    for folder in (demo.home.primary, demo.home.storage("S2")):
        destroyed.append(folder.with_name(f"{folder.name}.destroyed"))
        folder.rename(destroyed[-1])
    return destroyed


async def rebuild_old_site(demo: TwoSites) -> None:
    one, _ = demo.sites
    narrator = demo.narrator
    began = demo.clock.monotonic()
    store = next(each for each in demo.home.settings.store if each.name == "S2")
    await asyncio.to_thread(create_bucket, demo.home.storage("S2"), BUCKET)
    await demo.stack.start_store(store)
    demo.gone.discard("S2")
    narrator.doing(f"rebuilding {one} from the stores")
    await demo.begin("standby-old-site", "standby", "--site", one, "--rebuild")
    await until_standby_ready(demo, one)
    demo.outcome.rebuilt_seconds = demo.clock.monotonic() - began
    narrator.say(f"{one} is a standby again after {demo.outcome.rebuilt_seconds:.0f} s")
    narrator.doing("S2 is being filled from the other two stores")
    await _until_three_vote(demo)
    narrator.say("three storage servers vote, and a standby follows: fully protected again")


async def _until_three_vote(demo: TwoSites) -> None:
    until = demo.clock.monotonic() + READY_TIMEOUT_S
    while True:
        leader = await read_leader(demo.parts.stores, demo.parts.keyring)
        if leader is not None and all(line.state == "voting" for line in leader.stores):
            return
        if demo.clock.monotonic() > until:
            raise Unavailable("S2 is not filled yet: see `threefold status`")
        await demo.clock.sleep(POLL_S)


async def _draw(demo: TwoSites) -> None:
    record = demo.customers.record
    while True:
        promised = [each for each in record.questions if each.status]
        now = demo.clock.monotonic()
        rates = [sum(now - age - 1 <= each.confirmed_at < now - age for each in promised) for age in range(20, -1, -1)]
        waits = sorted(each.confirmed_at - each.asked for each in promised if now - each.confirmed_at < 5)
        demo.narrator.picture(
            DemoPicture(
                acked=len(promised),
                per_second=tuple(rates),
                p50_ms=waits[len(waits) // 2] * 1000 if waits else 0.0,
                p99_ms=waits[-1] * 1000 if waits else 0.0,
                processes=_processes(demo),
            )
        )
        await demo.clock.sleep(_PICTURE_S)


def _processes(demo: TwoSites) -> dict[str, str]:
    states = {PRIMARY: "running" if demo.home.primary.exists() else "gone"}
    for name, child in demo.stack.children.items():
        states[name] = "gone" if name in demo.gone else "running" if child.running else "dead"
    return states
