"""`threefold demo --failover`: a site is destroyed while customers send questions, and the other site takes over.

The demo does not intervene between the disaster and the end of act 3: the agent of the recovery site does everything.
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

from threefold.bootstrap.components import Components, journal_of, open_parts
from threefold.demo.customers import FILED, TAKEN, Customers
from threefold.demo.narrator import Narrator, Picture
from threefold.demo.questions import QuestionsVerdict, judge_questions
from threefold.demo.visitor import DeviceClient
from threefold.failover.agent_beacon import AgentStatus, read_agent
from threefold.failover.switching.journal import SwitchJournal
from threefold.failover.switching.steps import StepKind, Switch
from threefold.kernel.clock import Clock
from threefold.kernel.errors import Unavailable
from threefold.local.create import BUCKET, create_home, random_ports
from threefold.local.home import Home
from threefold.local.processes import Child, start
from threefold.local.stack import PRIMARY, Stack
from threefold.postgres.server import Server
from threefold.protect.beacon import read_leader
from threefold.storage_server.serve import create_bucket

CUSTOMERS: Final = 6
_HEALTHY_S: Final = 6.0
_READY_TIMEOUT_S: Final = 180.0  # for busy machines; it takes seconds on an idle one
_SWITCH_TIMEOUT_S: Final = 180.0
_POLL_S: Final = 0.1
_PICTURE_S: Final = 0.5
_STEP_TEXTS: Final = {
    StepKind.ORDERED: "ordered: {target} takes over",
    StepKind.STOPPED: "the server at {source} has stopped cleanly",
    StepKind.FENCED: "fenced: the end of the log is fixed, and {source} can confirm nothing more",
    StepKind.PROMOTING: "the standby at {target} has the complete log, and is being promoted",
    StepKind.SERVING: "{target} accepts writes",
    StepKind.PROTECTED: "protected again: a new epoch, a new timeline and a new snapshot",
}


@dataclass(slots=True)
class SwitchMeasurements:
    """The measurements of one switch. Times are seconds since its beginning: the disaster, or the order."""

    steps: dict[str, float] = field(default_factory=dict)
    first_filed: float | None = None  # the first question that was asked and filed after the beginning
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
class FailoverDemo:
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

    async def agent(self, site: str) -> AgentStatus | None:
        return await read_agent(self.parts.stores, site, self.parts.keyring)

    async def begin(self, name: str, *arguments: str) -> None:
        """Start another `threefold` process on this folder."""
        command = ["threefold", *arguments, "--config", str(self.home.config)]
        self.more.append(await start(name, command, lambda _, __: None, log_file=self.home.log_file(name)))


async def play_failover(
    folder: Path, narrator: Narrator, clock: Clock, *, keep: bool
) -> tuple[FailoverDemo, FailoverOutcome]:
    """Run all acts in ``folder``, which is created. Raises the error of a process or an act."""
    narrator.doing("creating keys, passwords and three disks")
    await asyncio.to_thread(create_home, folder, ports=random_ports(), standby="warm", policy="automatic")
    async with _running_demo(folder, narrator, clock, keep=keep) as demo:
        await _two_sites(demo)
        await _customers_ask(demo)
        destroyed_at = await _site_is_destroyed(demo)
        await _customers_continue(demo, destroyed_at)
        await _rebuild_old_site(demo)
        await _failback(demo)
        await _verdict(demo)
        return demo, demo.outcome


@asynccontextmanager
async def _running_demo(folder: Path, narrator: Narrator, clock: Clock, *, keep: bool) -> AsyncIterator[FailoverDemo]:
    home = Home.at(folder)
    crm = home.settings.crm
    if crm is None:
        raise Unavailable("the settings of this folder have no [crm] section")
    stack = Stack(home, clock, lambda _, __: None, logs_to_files=True)
    async with open_parts(home.settings) as parts:
        customers = Customers(crm.public_url, clock)
        demo = FailoverDemo(home, stack, parts, journal_of(parts, by="demo"), narrator, clock, customers)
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


async def _two_sites(demo: FailoverDemo) -> None:
    narrator, stack = demo.narrator, demo.stack
    one, other = demo.sites
    narrator.act(
        1,
        "Two sites",
        f"A PostgreSQL runs at {one}. The DRaaS server at {other} writes every change to two of three storage servers, "
        f"and keeps a warm standby. A sentinel observes both from a third place.",
    )
    narrator.doing("starting three storage servers, PostgreSQL and the DRaaS server")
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
    await _until_ready(demo, other)
    narrator.say(f"protected: {one} accepts writes, a standby follows at {other}, three storage servers vote")
    await _enrol(demo, people["links"]["administrator"])


async def _until_ready(demo: FailoverDemo, site: str) -> None:
    until = demo.clock.monotonic() + _READY_TIMEOUT_S
    while True:
        agent = await demo.agent(site)
        if agent is not None and agent.copy_ready and agent.role == "standby":
            return
        if demo.clock.monotonic() > until:
            why = agent.copy_why if agent else "its agent does not report"
            raise Unavailable(f"the standby at {site} is not ready after {_READY_TIMEOUT_S:.0f} s: {why}")
        await demo.clock.sleep(_POLL_S)


async def _enrol(demo: FailoverDemo, link: str) -> None:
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


async def _customers_ask(demo: FailoverDemo) -> None:
    narrator, record = demo.narrator, demo.customers.record
    await demo.clock.sleep(_HEALTHY_S)
    waits = sorted(each.confirmed_at - each.asked for each in record.questions if each.status)
    if not waits:
        raise Unavailable("no customer's question was filed")
    narrator.say(
        f"{CUSTOMERS} customers ask one question after another: {record.count(FILED)} are filed, "
        f"each within {waits[-1] * 1000:.0f} ms, half within {waits[len(waits) // 2] * 1000:.0f} ms"
    )


async def _site_is_destroyed(demo: FailoverDemo) -> float:
    one, _ = demo.sites
    demo.narrator.act(
        2,
        "The site is destroyed",
        f"At the same moment the PostgreSQL at {one} is killed (kill -9) and its data folder deleted, and the storage "
        "server S2 is killed and its disk wiped. From here on the demo does not intervene.",
    )
    destroyed_at = demo.clock.monotonic()  # measured from the signals, and not from the end of the last process
    for destroyed in await asyncio.to_thread(_destroy, demo):
        demo.deletions.append(asyncio.create_task(asyncio.to_thread(shutil.rmtree, destroyed)))
    demo.narrator.say(f"{one} and S2 are destroyed")
    return destroyed_at


def _destroy(demo: FailoverDemo) -> list[Path]:
    """Returns the folders to delete. They are renamed first, because deleting a gigabyte takes seconds."""
    demo.gone |= {PRIMARY, "S2"}
    demo.stack.children["S2"].send(signal.SIGKILL)
    demo.stack.primary.server.kill()
    destroyed = []
    for folder in (demo.home.primary, demo.home.storage("S2")):
        destroyed.append(folder.with_name(f"{folder.name}.destroyed"))
        folder.rename(destroyed[-1])
    return destroyed


async def _customers_continue(demo: FailoverDemo, destroyed_at: float) -> None:
    one, other = demo.sites
    demo.narrator.act(
        3,
        "The customers continue",
        "The edge server shows the data of the standby, with its age. A new question is confirmed when it is on two of "
        "three storage servers (202), and is filed once when a database accepts writes again.",
    )
    demo.outcome.sentence = await _until_detected(demo, other, destroyed_at)
    switch = await _follow(demo, destroyed_at, demo.outcome.failover)
    measured = demo.outcome.failover
    await _until_all_filed(demo, destroyed_at, measured)
    demo.narrator.say(
        f"{measured.taken} questions were accepted while no database accepted writes, {measured.filed} were filed. "
        f"Customers looked at their cases {measured.looks} times, {measured.blind} times without success. The longest "
        f"wait for an answer was {measured.longest_wait:.1f} s",
        switch=switch.number,
    )
    lacks = await _missing_for_protection(demo, other)
    if lacks:
        demo.narrator.say(f"{one} is lost, and these are missing until it is rebuilt: {'; '.join(lacks)}")


async def _missing_for_protection(demo: FailoverDemo, site: str) -> list[str]:
    """What is missing for full protection, according to a beacon of the agent that is written after this call."""
    before = await demo.agent(site)
    until = demo.clock.monotonic() + _READY_TIMEOUT_S
    while demo.clock.monotonic() < until:
        agent = await demo.agent(site)
        if agent is not None and before is not None and agent.beat > before.beat + 1:
            return [str(each["text"]) for each in agent.deficiency.get("lacks", [])]
        await demo.clock.sleep(_POLL_S)
    return []


async def _until_detected(demo: FailoverDemo, site: str, destroyed_at: float) -> str:
    """Wait until the agent reports a failure, and return its description."""
    until = demo.clock.monotonic() + _SWITCH_TIMEOUT_S
    while demo.clock.monotonic() < until:
        agent = await demo.agent(site)
        if agent is not None and agent.verdict not in {"", "healthy", "unknown", "store-failure"}:
            demo.narrator.say(f"+{demo.clock.monotonic() - destroyed_at:4.1f} s  detected: {agent.sentence}")
            return agent.sentence
        if (await demo.journal.read()).newest is not None:
            return agent.sentence if agent else ""
        await demo.clock.sleep(_POLL_S)
    raise Unavailable(f"the agent of {site} has detected nothing within {_SWITCH_TIMEOUT_S:.0f} s")


async def _follow(demo: FailoverDemo, began: float, measured: SwitchMeasurements, number: int = 1) -> Switch:
    """Report the steps of a switch as they are recorded, until it ends."""
    until = demo.clock.monotonic() + _SWITCH_TIMEOUT_S
    while True:
        with suppress(Unavailable):
            switches = await demo.journal.read()
            switch = next((each for each in switches.all if each.number == number), None)
            for step in switch.steps if switch else ():
                if step.kind.value not in measured.steps:
                    measured.steps[step.kind.value] = at = demo.clock.monotonic() - began
                    demo.narrator.say(f"+{at:4.1f} s  {_step_text(switch, step.kind)}")
            if switch is not None and switch.concluded:
                return switch
        if demo.clock.monotonic() > until:
            raise Unavailable(f"switch {number} has not ended within {_SWITCH_TIMEOUT_S:.0f} s")
        await demo.clock.sleep(_POLL_S)


def _step_text(switch: Switch | None, kind: StepKind) -> str:
    names = {"source": switch.source, "target": switch.target} if switch else {}
    return _STEP_TEXTS.get(kind, kind.value).format_map(names)


async def _until_all_filed(demo: FailoverDemo, began: float, measured: SwitchMeasurements) -> None:
    """Wait until every question asked so far is confirmed, and every taken question is filed."""
    record, clock = demo.customers.record, demo.clock
    until = clock.monotonic() + _SWITCH_TIMEOUT_S
    asked_by = clock.monotonic()
    while any(each.status == 0 and each.asked < asked_by for each in record.questions) or await _waiting(demo):
        if clock.monotonic() > until:
            break
        await clock.sleep(_POLL_S)
    measured.all_filed = clock.monotonic() - began
    since = record.since(began)
    first = record.first(FILED, began)
    measured.first_filed = first - began if first is not None else None
    measured.filed, measured.taken = since.count(FILED), since.count(TAKEN)
    measured.longest_wait = since.longest_wait()
    measured.unanswered = sum(each.status == 0 and each.asked < asked_by for each in record.questions)
    for blind in (each for each in since.looks if not each.shown):
        demo.narrator.say(f"+{blind.at - began:4.1f} s  a customer could not see their cases: {blind.why}")
    measured.looks, measured.blind = len(since.looks), sum(not each.shown for each in since.looks)


async def _waiting(demo: FailoverDemo) -> int:
    """How many questions were taken and are not filed yet."""
    taken = {each.subject for each in demo.customers.record.questions if each.status == TAKEN}
    return await asyncio.to_thread(_unfiled, demo, taken)


def _unfiled(demo: FailoverDemo, taken: set[str]) -> int:
    with suppress(psycopg.OperationalError), psycopg.connect(_crm(demo), connect_timeout=5) as connection:
        rows = connection.execute("SELECT subject FROM crm.queries WHERE subject LIKE 'Question %'").fetchall()
        return len(taken - {row[0] for row in rows})
    return len(taken)


def _crm(demo: FailoverDemo) -> str:
    """A connection string for the site that accepts writes."""
    ports = f"{demo.home.primary_port},{demo.home.settings.recovery.listen.rpartition(':')[2]}"
    own = psycopg.conninfo.make_conninfo(demo.home.crm_conninfo(), host="127.0.0.1,127.0.0.1", port=ports)
    return psycopg.conninfo.make_conninfo(own, target_session_attrs="read-write")


async def _rebuild_old_site(demo: FailoverDemo) -> None:
    one, other = demo.sites
    narrator = demo.narrator
    narrator.act(
        4,
        "The old site is rebuilt",
        f"S2 gets an empty disk and is filled; {one} is rebuilt from the stores, and follows {other}.",
    )
    began = demo.clock.monotonic()
    store = next(each for each in demo.home.settings.store if each.name == "S2")
    await asyncio.to_thread(create_bucket, demo.home.storage("S2"), BUCKET)
    await demo.stack.start_store(store)
    demo.gone.discard("S2")
    narrator.doing(f"rebuilding {one} from the stores")
    await demo.begin("standby-old-site", "standby", "--site", one, "--rebuild")
    await _until_ready(demo, one)
    demo.outcome.rebuilt_seconds = demo.clock.monotonic() - began
    narrator.say(f"{one} is a standby again after {demo.outcome.rebuilt_seconds:.0f} s")
    narrator.doing("S2 is being filled from the other two stores")
    await _until_three_vote(demo)
    narrator.say("three storage servers vote, and a standby follows: fully protected again")


async def _until_three_vote(demo: FailoverDemo) -> None:
    until = demo.clock.monotonic() + _READY_TIMEOUT_S
    while True:
        leader = await read_leader(demo.parts.stores, demo.parts.keyring)
        if leader is not None and all(line.state == "voting" for line in leader.stores):
            return
        if demo.clock.monotonic() > until:
            raise Unavailable("S2 is not filled yet: see `threefold status`")
        await demo.clock.sleep(_POLL_S)


async def _failback(demo: FailoverDemo) -> None:
    one, other = demo.sites
    demo.narrator.act(
        5,
        "Fail-back",
        f"A planned switch: the server at {other} stops cleanly, {one} receives all changes, and takes over. Customers "
        "continue to ask questions.",
    )
    began = demo.clock.monotonic()
    measured = demo.outcome.failback
    demo.narrator.doing("threefold failback")
    both = [
        asyncio.ensure_future(demo.stack.run("failback")),
        asyncio.ensure_future(_follow(demo, began, measured, number=2)),
    ]
    try:
        await asyncio.gather(*both)
    finally:
        for task in both:
            task.cancel()
        await asyncio.gather(*both, return_exceptions=True)
    await _until_all_filed(demo, began, measured)
    demo.gone.discard(PRIMARY)
    demo.narrator.say(
        f"{one} is active again; {measured.taken} questions were accepted during the switch, {measured.filed} were "
        f"filed, and the longest wait was {measured.longest_wait:.1f} s"
    )


async def _verdict(demo: FailoverDemo) -> None:
    demo.narrator.act(
        6,
        "The result",
        "Every question that was confirmed to a customer must be in the database exactly once, in "
        "the order in which the customer asked.",
    )
    await demo.customers.stop()
    while await _waiting(demo):
        await demo.clock.sleep(_POLL_S)
    record = demo.customers.record
    verdict = await asyncio.to_thread(judge_questions, _crm(demo), record.questions)
    demo.outcome.verdict = verdict
    demo.narrator.say(verdict.sentence, promised=verdict.promised, lost=len(verdict.lost))


async def _draw(demo: FailoverDemo) -> None:
    record = demo.customers.record
    while True:
        promised = [each for each in record.questions if each.status]
        now = demo.clock.monotonic()
        rates = [sum(now - age - 1 <= each.confirmed_at < now - age for each in promised) for age in range(20, -1, -1)]
        waits = sorted(each.confirmed_at - each.asked for each in promised if now - each.confirmed_at < 5)
        demo.narrator.picture(
            Picture(
                acked=len(promised),
                per_second=tuple(rates),
                p50_ms=waits[len(waits) // 2] * 1000 if waits else 0.0,
                p99_ms=waits[-1] * 1000 if waits else 0.0,
                processes=_processes(demo),
            )
        )
        await demo.clock.sleep(_PICTURE_S)


def _processes(demo: FailoverDemo) -> dict[str, str]:
    states = {PRIMARY: "running" if demo.home.primary.exists() else "gone"}
    for name, child in demo.stack.children.items():
        states[name] = "gone" if name in demo.gone else "running" if child.running else "dead"
    return states
