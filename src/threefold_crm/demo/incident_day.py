"""The events of `threefold demo --incident`, each with what it measures. incident_demo.py puts them in order."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from typing import Any, Final, TypeVar

from threefold.kernel.errors import Damaged, Unavailable
from threefold_crm.demo import incident_evidence as evidence
from threefold_crm.demo.incident_outcome import IncidentOutcome, Waits
from threefold_crm.demo.incident_staff import PlanPages, Staff
from threefold_crm.demo.mail_server import MailServer
from threefold_crm.demo.telephone import TelephoneSystem
from threefold_crm.demo.two_sites import READY_TIMEOUT_S, TwoSites

_POLL_S: Final = 0.25
_RING_S: Final = 0.5
_MEASURED_S: Final = 6.0

T = TypeVar("T")


@dataclass(slots=True)
class IncidentDay:
    """Plays the steps of the incident demo, and collects their outcome. ``destroyed_at`` is a monotonic time."""

    demo: TwoSites
    staff: Staff
    pages: PlanPages
    telephone: TelephoneSystem
    mail: MailServer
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
        narrator.doing("threefold drill run")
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
        script = await asyncio.to_thread(evidence.mail_script_of, conninfo, "site-lost")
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
        self.outcome.outreach = await asyncio.to_thread(
            evidence.compare_outreach, self.demo.writable_conninfo(), received
        )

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
        return await asyncio.to_thread(evidence.timeline_of, self.demo.writable_conninfo(), self.incident)
