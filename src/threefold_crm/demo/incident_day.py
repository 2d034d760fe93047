"""`threefold demo --incident`: a working day on which the main site fails, from the drill before it to the review.

`IncidentDay` has the events, each with what it measures, and `play_incident` puts them in order. The evidence is read
from the CRM's tables directly, so that the demo does not rely on what the CRM reports.

`DemoMailServer` listens on loopback, keeps what it receives, and passes nothing on.

`Staff` and `PlanPages` send the requests that the pages of the CRM and of the second site send.
"""

from __future__ import annotations

import asyncio
import json
import re
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from datetime import timedelta
from email import message_from_bytes, policy
from pathlib import Path
from typing import Any, Final, TypeVar
from urllib.parse import urlencode

import psycopg
import tomlkit
from aiosmtpd.smtp import SMTP, Envelope, Session

from threefold.features.plan.plan_wiring import link_of
from threefold.host.init.create import create_home, random_ports
from threefold.kernel import local_files
from threefold.kernel.clock import Clock
from threefold.kernel.errors import Damaged, Unavailable
from threefold.kernel.network.http_client import HttpRequest, Response, send
from threefold.protect.components import open_parts
from threefold_crm.demo.incident_outcome import IncidentOutcome, OutreachVerdict, Waits, judge_outreach
from threefold_crm.demo.narrator import Narrator
from threefold_crm.demo.switch_watch import compare_questions, fail_back, follow_failover, together
from threefold_crm.demo.telephone import TelephoneSystem, telephone_system
from threefold_crm.demo.two_sites import (
    READY_TIMEOUT_S,
    TwoSites,
    destroy_site,
    rebuild_old_site,
    running_sites,
    start_sites,
)
from threefold_crm.edge.device_client import DeviceClient, Form

DECISION: Final = "We work from the second site until the main site is rebuilt."
_TIMEOUT_S: Final = 20.0
_MAX_PAGE_BYTES: Final = 64 << 20
_OPT_OUTS: Final = 5
_PER_MINUTE: Final = 3000

_CONTACTS = "SELECT lower(email), do_not_contact FROM crm.contacts WHERE email <> '' AND deleted_at IS NULL"
_WAVES = """
    SELECT lower(m.to_address), r.wave FROM crm.outreach_recipients r JOIN crm.outgoing_mail m ON m.id = r.mail_id"""
_TIMELINE = "SELECT kind || ': ' || text FROM crm.incident_entries WHERE incident_id = %s ORDER BY at, position"
_SCRIPT = "SELECT id::text FROM crm.plan_scripts WHERE scenario = %s AND channel = 'mail' ORDER BY id"

_POLL_S: Final = 0.25
_RING_S: Final = 0.5
_MEASURED_S: Final = 6.0

T = TypeVar("T")


@dataclass(frozen=True, slots=True)
class KeptMail:
    """An e-mail that the demo's mail server has received.

    ``at`` is from the monotonic clock, and ``recipient`` is in lower case.
    """

    at: float
    recipient: str
    subject: str


@dataclass(slots=True)
class DemoMailServer:
    clock: Clock
    port: int = 0
    received: list[KeptMail] = field(default_factory=list)

    @property
    def settings(self) -> str:
        """The section for threefold.toml."""
        return (
            f'[crm.mail]\naddress = "support@example.org"\nsmtp_server = "127.0.0.1:{self.port}"\nsmtp_tls = "none"\n'
        )

    async def handle_DATA(self, _server: SMTP, _session: Session, envelope: Envelope) -> str:  # noqa: N802 - aiosmtpd's
        subject = str(message_from_bytes(envelope.original_content or b"", policy=policy.default)["Subject"])
        self.received += [KeptMail(self.clock.monotonic(), each.lower(), subject) for each in envelope.rcpt_tos]
        return "250 OK"


@asynccontextmanager
async def mail_server(clock: Clock) -> AsyncIterator[DemoMailServer]:
    server = DemoMailServer(clock)
    listener = await asyncio.get_running_loop().create_server(
        lambda: SMTP(server, hostname="localhost", enable_SMTPUTF8=True), "127.0.0.1", 0
    )
    server.port = listener.sockets[0].getsockname()[1]
    try:
        yield server
    finally:
        listener.close()


@dataclass(frozen=True, slots=True)
class PlanPages:
    """The pages of `threefold plan serve`. ``link``: the board's secret link."""

    link: str

    async def get(self, path: str) -> bytes:
        return await self._send(path, None)

    async def status(self) -> Any:
        return json.loads(await self.get("/status.json"))

    async def decide(self, incident: str, author: str) -> None:
        form = {"kind": "decision", "text": DECISION, "author": author, "form": "first-decision"}
        await self._send(f"/incidents/{incident}/entries", form)

    async def _send(self, path: str, form: Mapping[str, str] | None) -> bytes:
        method, body = ("POST", urlencode(form).encode()) if form else ("GET", None)
        url, headers = self.link.rstrip("/") + path, {"Content-Type": "application/x-www-form-urlencoded"}
        try:
            response = await send(HttpRequest(method, url, headers, body, _MAX_PAGE_BYTES), _TIMEOUT_S)
        except Unavailable as error:
            raise Unavailable(f"the plan's server does not answer: {error}") from None
        if response.status >= 400:
            raise Unavailable(f"the plan's server answered {method} {path} with {response.status}")
        return response.body


@dataclass(frozen=True, slots=True)
class Staff:
    """An administrator of the CRM at ``url``."""

    url: str
    device: DeviceClient
    clock: Clock

    async def get(self, path: str) -> Any:
        return (await self.request("GET", path)).json()

    async def request(self, method: str, path: str, sent: Any = None) -> Response:
        return await asyncio.to_thread(self.device.ask, method, path, sent)

    async def submit(self, incident: str, path: str, **fields: str) -> Response:
        return await self.request("POST", f"/incidents/{incident}/{path}", Form(fields))

    async def review(self, incident: str) -> Any:
        return await self.get(f"/api/v1/incidents/{incident}/review")

    async def record_opt_outs(self) -> int:
        """Note for some customers that they want no messages. Returns their number."""
        for contact in (await self.get(f"/api/v1/contacts?sort=full_name&limit={_OPT_OUTS}"))["items"]:
            path = f"/api/v1/contacts/{contact['id']}"
            await asyncio.to_thread(self.device.ask, "PATCH", path, {"do_not_contact": True}, etag="*")
        return _OPT_OUTS

    async def answer_from_extra_seat(self, incident: str) -> tuple[int, str]:
        """Unlock the seats, and answer the newest question from one. Returns their number and the question."""
        tokens = set(re.findall(r"/join#([\w-]+)", (await self.submit(incident, "seats/unlock")).body.decode()))
        if not tokens:
            raise Unavailable("the CRM has unlocked no extra seat")
        seat = Staff(self.url, DeviceClient(self.url, self.clock), self.clock)
        await asyncio.to_thread(seat.device.enrol, f"{self.url}/join#{min(tokens)}", "partner's desk")
        (question,) = (await seat.get("/api/v1/queries?sort=-created_at&limit=1"))["items"]
        answer = {"body": "We have your question, and we will call you today.", "channel": "call"}
        await seat.request("POST", f"/api/v1/queries/{question['id']}/answers", answer)
        return len(tokens), question["subject"]

    async def start_outreach(self, incident: str, script: str) -> None:
        next_update = (self.clock.now() + timedelta(hours=2)).isoformat(timespec="seconds")
        await self.submit(incident, "next-update", next_update_at=next_update)
        await self.submit(incident, "outreach/messages", script=script, per_minute=str(_PER_MINUTE))

    async def close_incident(self, incident: str) -> None:
        """Finish the steps, resolve the incident, and complete its review."""
        for step in (await self.review(incident))["steps"]:
            await self.submit(incident, f"steps/{step['id']}/done")
        await self.submit(incident, "resolve")
        causes = "The main site lost its database server and its contact centre, and one store lost its disk."
        await self.submit(incident, "review", causes=causes, went_well="The plan was at hand.", complete="true")


def compare_outreach(conninfo: str, received: Sequence[str]) -> OutreachVerdict:
    with psycopg.connect(conninfo) as connection:
        contacts = connection.execute(_CONTACTS).fetchall()
        waves: dict[str, int] = dict(connection.execute(_WAVES).fetchall())
    willing = {address for address, opted_out in contacts if not opted_out}
    return judge_outreach(received, waves, willing, {address for address, opted_out in contacts if opted_out})


def timeline_of(conninfo: str, incident: str) -> list[str]:
    with psycopg.connect(conninfo) as connection:
        return [line for (line,) in connection.execute(_TIMELINE, [incident])]


def mail_script_of(conninfo: str, scenario: str) -> str:
    """The id of the scenario's e-mail script; empty if it has none."""
    with psycopg.connect(conninfo) as connection:
        return next((id_ for (id_,) in connection.execute(_SCRIPT, [scenario])), "")


@dataclass(slots=True)
class IncidentDay:
    """Plays the steps of the incident demo, and collects their outcome. ``destroyed_at`` is a monotonic time."""

    demo: TwoSites
    staff: Staff
    pages: PlanPages
    telephone: TelephoneSystem
    mail: DemoMailServer
    outcome: IncidentOutcome = field(default_factory=IncidentOutcome)
    destroyed_at: float = 0.0
    incident: str = ""

    async def work_as_usual(self) -> None:
        say = self.demo.narrator.say
        plan = await self._until("the plan is not in the stores", self._approved_plan)
        say(f"the plan is in the stores: version {plan['version']}, with a board of {len(plan['board'])}")
        say(f"{await self.staff.record_opt_outs()} customers have asked not to be contacted")
        self.outcome.telephone = self.telephone.name
        self.outcome.calls["before"] = centre = await self.telephone.place_call()
        say(f"a call through {self.telephone.name} is answered at the {centre} centre")
        await self.measure_waits("before")

    async def drill(self) -> None:
        stack, narrator = self.demo.stack, self.demo.narrator
        narrator.doing("running the drill")
        result = await stack.run("drill run")
        key = self.demo.home.folder / "drills.pem"
        key.write_text((await stack.run("drill public-key"))["keys"][0]["public_key"])
        if not (await stack.run("drill verify", result["report"]["folder"], "--public-key", str(key)))["valid"]:
            raise Damaged("the report of the drill has an invalid signature")
        self.outcome.drill = {name: result[name] for name in ("outcome", "recovery_seconds", "cost", "report")}
        self.outcome.drill["seconds"] = sum(step["seconds"] for step in result["steps"])
        narrator.say(f"the drill {result['outcome']}: the copy was recovered in {result['recovery_seconds']:.1f} s")
        narrator.say("its report is verified with the public key alone")

    async def open_the_plan(self) -> None:
        """A member of the board reads the plan at the second site, and writes the first decision there."""
        await self.pages.get("/")
        self._mark("plan_read", "the board reads the plan at the second site")
        status = await self._until("no incident is open", self._status_with_incident)
        self.incident = status["incidents"][0]["id"]
        self._mark("incident_opened", f"an incident has opened automatically: {status['incidents'][0]['title']}")
        await self.pages.decide(self.incident, status["plan"]["board"][0]["name"])
        self._mark("decision_saved", "the board's first decision is saved on two stores")

    async def call_until_answered(self) -> None:
        centre = await self._until("no call is answered", lambda: self.telephone.place_call(_RING_S))
        self.outcome.calls["during"] = centre
        self._mark("call_answered", f"a call is answered at the {centre} centre")

    async def work_at_second_site(self) -> None:
        await self.measure_waits("after")
        await self._until("the CRM does not have the incident", self._incident_in_crm)
        seats, question = await self.staff.answer_from_extra_seat(self.incident)
        self.demo.narrator.say(f'{seats} extra seats are unlocked, and one of them answers "{question}"')

    async def tell_customers(self) -> None:
        conninfo, began = self.demo.writable_conninfo(), self.demo.clock.monotonic()
        script = await asyncio.to_thread(mail_script_of, conninfo, "site-lost")
        await self.staff.start_outreach(self.incident, script)
        self.demo.narrator.doing("sending the plan's approved message, the most urgent customers first")
        await self._until("the messages are not sent", self._outreach_ended)
        self.outcome.seconds["outreach"] = self.demo.clock.monotonic() - began
        await self.compare_mail()
        if verdict := self.outcome.outreach:
            waves = ", ".join(f"{count} in wave {wave}" for wave, count in verdict.waves.items())
            self.demo.narrator.say(f"the mail server has {verdict.told} messages: {waves}")

    async def compare_mail(self) -> None:
        """Compare the received e-mails with the customers whom the outreach should reach.

        Only the outreach goes to customers' addresses: the demo's answers are given by telephone.
        """
        received = [each.recipient for each in self.mail.received]
        self.outcome.outreach = await asyncio.to_thread(compare_outreach, self.demo.writable_conninfo(), received)

    async def calls_return(self) -> None:
        await self._until("calls have not moved back", self._calls_are_back)
        self.outcome.calls["after"] = centre = await self.telephone.place_call()
        self.demo.narrator.say(f"calls have moved back: a call is answered at the {centre} centre")

    async def review(self) -> None:
        folder = self.demo.home.folder
        await self.staff.close_incident(self.incident)
        self.outcome.review = await self.staff.review(self.incident)
        self.outcome.timeline = await self._timeline()
        report = await self.staff.request("GET", f"/incidents/{self.incident}/report.pdf")
        (folder / "incident.pdf").write_bytes(report.body)
        (folder / "plan.pdf").write_bytes(await self.pages.get("/plan.pdf"))
        self.demo.narrator.say(f"the incident is resolved and reviewed, with {len(self.outcome.timeline)} events")

    async def measure_waits(self, period: str) -> None:
        began = self.demo.clock.monotonic()
        await self.demo.clock.sleep(_MEASURED_S)
        waits = self.note_waits(period, began, self.demo.clock.monotonic())
        self.demo.narrator.say(f"{waits.count} questions are confirmed, half of them within {waits.median_ms:.0f} ms")

    def note_waits(self, period: str, began: float, ended: float) -> Waits:
        """Of the confirmed questions that were open at some time in this period."""
        questions = self.demo.customers.record.since(began).questions
        seconds = [each.confirmed_at - each.asked for each in questions if each.status and each.asked < ended]
        self.outcome.waits[period] = Waits.of(seconds)
        return self.outcome.waits[period]

    def _mark(self, name: str, text: str) -> None:
        self.outcome.seconds[name] = seconds = self.demo.clock.monotonic() - self.destroyed_at
        self.demo.narrator.say(f"+{seconds:4.1f} s  {text}")

    async def _until(self, failure: str, probe: Callable[[], Awaitable[T | None]]) -> T:
        """The first result of ``probe`` that is true. Raises Unavailable."""
        clock = self.demo.clock
        deadline = clock.monotonic() + READY_TIMEOUT_S
        while not (found := await probe()):
            if clock.monotonic() > deadline:
                raise Unavailable(f"{failure} after {READY_TIMEOUT_S:.0f} s", hint="see log/ in the demo's folder")
            await clock.sleep(_POLL_S)
        return found

    async def _approved_plan(self) -> Any:
        plan = (await self.pages.status())["plan"]
        return plan if plan and plan["version"] else None

    async def _status_with_incident(self) -> Any:
        status = await self.pages.status()
        return status if status["incidents"] else None

    async def _incident_in_crm(self) -> bool:
        return any(each["id"] == self.incident for each in (await self.staff.get("/api/v1/incidents"))["items"])

    async def _outreach_ended(self) -> bool:
        """The review is an expensive request, so it is read only while no mail arrives."""
        count = len(self.mail.received)
        await self.demo.clock.sleep(_RING_S)
        return len(self.mail.received) == count and not (await self.staff.review(self.incident))["outreach"]["sending"]

    async def _calls_are_back(self) -> bool:
        return sum(line.startswith("calls:") for line in await self._timeline()) >= 2

    async def _timeline(self) -> list[str]:
        return await asyncio.to_thread(timeline_of, self.demo.writable_conninfo(), self.incident)


async def play_incident(folder: Path, narrator: Narrator, clock: Clock, *, keep: bool) -> IncidentDay:
    """Run all acts in ``folder``, which is created. Raises the error of a process or an act."""
    narrator.doing("creating keys, passwords and three disks")
    await asyncio.to_thread(create_home, folder, ports=random_ports(), standby="warm", policy="automatic")
    async with mail_server(clock) as mail, telephone_system(folder / "telephone") as telephone:
        _complete_settings(folder / local_files.SETTINGS, mail.settings, telephone.settings)
        async with running_sites(folder, narrator, clock, keep=keep) as demo:
            day = await _morning(demo, telephone, mail)
            await _disaster(day)
            await _second_site(day)
            await _return(day)
            await _review(day)
            return day


def _complete_settings(file: Path, *sections: str) -> None:
    settings = tomlkit.parse(file.read_text())
    for section, site in (("system", "head-office"), ("crm", "head-office"), ("recovery", "second-site")):
        settings[section]["site"] = site
    file.write_text("\n".join([settings.as_string(), *sections]))


async def _morning(demo: TwoSites, telephone: TelephoneSystem, mail: DemoMailServer) -> IncidentDay:
    one, other = demo.sites
    demo.narrator.act(
        1,
        "A working day",
        f"The database and the contact centre are at {one}. A standby and a copy of the disaster plan are at {other}. "
        "Customers ask questions and call. Calls and e-mail stay on this machine.",
    )
    staff = Staff(demo.customers.url, await start_sites(demo), demo.clock)
    await demo.stack.start_plan()
    async with open_parts(demo.stack.home.settings) as parts:
        link = await link_of(parts)
    day = IncidentDay(demo, staff, PlanPages(link), telephone, mail)
    await day.work_as_usual()
    demo.narrator.act(
        2,
        "A drill",
        "While work goes on, a drill recovers the newest state into an isolated copy, checks it, lets the CRM log in, "
        "read and write there, and signs its report.",
    )
    await day.drill()
    return day


async def _disaster(day: IncidentDay) -> None:
    demo = day.demo
    demo.narrator.act(
        3,
        "The site fails",
        f"The PostgreSQL at {demo.sites[0]} is killed (kill -9) and its data deleted, the store S2 is wiped, and the "
        "contact centre stops answering. The fail-over, the incident and the move of the calls need no command.",
    )
    day.telephone.take_main_down()
    day.destroyed_at = await destroy_site(demo)
    await together(follow_failover(demo, day.destroyed_at), day.open_the_plan(), day.call_until_answered())
    switch = demo.outcome.failover
    day.outcome.seconds |= switch.steps | {
        "detected": switch.detected,
        "first_filed": switch.first_filed or switch.steps["serving"],
    }
    day.note_waits("during", day.destroyed_at, day.destroyed_at + day.outcome.seconds["first_filed"])


async def _second_site(day: IncidentDay) -> None:
    day.demo.narrator.act(
        4,
        "Work goes on at the second site",
        "A partner's extra seats join the service desk. The customers are told by e-mail, in waves: each one once, and "
        "none who has opted out.",
    )
    await day.work_at_second_site()
    await day.tell_customers()


async def _return(day: IncidentDay) -> None:
    demo = day.demo
    demo.narrator.act(
        5, "The return", f"S2 and {demo.sites[0]} are rebuilt from the stores. The database and the calls move back."
    )
    await rebuild_old_site(demo)
    day.outcome.seconds["rebuild"] = demo.outcome.rebuilt_seconds
    day.telephone.bring_main_up()
    await fail_back(demo)
    await day.calls_return()


async def _review(day: IncidentDay) -> None:
    demo, outcome = day.demo, day.outcome
    demo.narrator.act(
        6,
        "The review",
        "The CRM shows the times and the damage. Every question that was confirmed to a customer must be in the "
        "database exactly once.",
    )
    await day.review()
    await compare_questions(demo)
    await day.compare_mail()
    looks = demo.customers.record.looks
    outcome.verdict = demo.outcome.verdict
    outcome.views, outcome.failed_views = len(looks), sum(not each.shown for each in looks)
    failed = (f"at {each.at - day.destroyed_at:+.1f} s ({each.why})" for each in looks if not each.shown)
    outcome.first_failed_view = next(failed, "")
