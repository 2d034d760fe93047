"""Follows a switch between the demo's two sites, and measures what the customers notice of it."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable
from contextlib import suppress
from typing import Final

import psycopg

from threefold.host.up.stack import PRIMARY
from threefold.kernel.errors import Unavailable
from threefold.kernel.process.tasks import cancel_and_wait
from threefold.protect.sites.switch_steps import StepKind, Switch
from threefold_crm.demo.customers import FILED, TAKEN, judge_questions
from threefold_crm.demo.two_sites import POLL_S, READY_TIMEOUT_S, SwitchMeasurements, TwoSites

_SWITCH_TIMEOUT_S: Final = 180.0
_STEP_TEXTS: Final = {
    StepKind.ORDERED: "ordered: {target} takes over",
    StepKind.STOPPED: "the server at {source} has stopped cleanly",
    StepKind.FENCED: "fenced: the end of the log is fixed, and {source} can confirm nothing more",
    StepKind.PROMOTING: "the standby at {target} has the complete log, and is being promoted",
    StepKind.SERVING: "{target} accepts writes",
    StepKind.PROTECTED: "protected again: a new epoch, a new timeline and a new snapshot",
}


async def together(*work: Awaitable[object]) -> None:
    """Run all at once. The first error cancels the others, and is raised as it is."""
    tasks = [asyncio.ensure_future(each) for each in work]
    try:
        await asyncio.gather(*tasks)
    finally:
        await cancel_and_wait(*tasks)


async def follow_failover(demo: TwoSites, destroyed_at: float) -> None:
    one, other = demo.sites
    demo.outcome.sentence = await until_detected(demo, other, destroyed_at)
    demo.outcome.failover.detected = demo.clock.monotonic() - destroyed_at
    switch = await follow_switch(demo, destroyed_at, demo.outcome.failover)
    measured = demo.outcome.failover
    await until_all_filed(demo, destroyed_at, measured)
    demo.narrator.say(
        f"{measured.taken} questions were accepted while no database accepted writes, {measured.filed} were filed. "
        f"Customers looked at their issues {measured.looks} times, {measured.blind} times without success. The longest "
        f"wait for an answer was {measured.longest_wait:.1f} s",
        switch=switch.number,
    )
    lacks = await _missing_for_protection(demo, other)
    if lacks:
        demo.narrator.say(f"{one} is lost, and these are missing until it is rebuilt: {'; '.join(lacks)}")


async def _missing_for_protection(demo: TwoSites, site: str) -> list[str]:
    """What is missing for full protection, according to a beacon of the agent that is written after this call."""
    before = await demo.agent(site)
    until = demo.clock.monotonic() + READY_TIMEOUT_S
    while demo.clock.monotonic() < until:
        agent = await demo.agent(site)
        if agent is not None and before is not None and agent.beat > before.beat + 1:
            return [str(each["text"]) for each in agent.deficiency.get("lacks", [])]
        await demo.clock.sleep(POLL_S)
    return []


async def until_detected(demo: TwoSites, site: str, destroyed_at: float) -> str:
    """Wait until the agent reports a failure, and return its description."""
    until = demo.clock.monotonic() + _SWITCH_TIMEOUT_S
    while demo.clock.monotonic() < until:
        agent = await demo.agent(site)
        if agent is not None and agent.verdict not in {"", "healthy", "unknown", "store-failure"}:
            demo.narrator.say(f"+{demo.clock.monotonic() - destroyed_at:4.1f} s  detected: {agent.sentence}")
            return agent.sentence
        if (await demo.journal.read()).newest is not None:
            return agent.sentence if agent else ""
        await demo.clock.sleep(POLL_S)
    raise Unavailable(f"the agent of {site} has detected nothing within {_SWITCH_TIMEOUT_S:.0f} s")


async def follow_switch(demo: TwoSites, began: float, measured: SwitchMeasurements, number: int = 1) -> Switch:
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
        await demo.clock.sleep(POLL_S)


def _step_text(switch: Switch | None, kind: StepKind) -> str:
    names = {"source": switch.source, "target": switch.target} if switch else {}
    return _STEP_TEXTS.get(kind, kind.value).format_map(names)


async def until_all_filed(demo: TwoSites, began: float, measured: SwitchMeasurements) -> None:
    """Wait until every question asked so far is confirmed, and every taken question is filed."""
    record, clock = demo.customers.record, demo.clock
    until = clock.monotonic() + _SWITCH_TIMEOUT_S
    asked_by = clock.monotonic()
    while any(each.status == 0 and each.asked < asked_by for each in record.questions) or await count_unfiled(demo):
        if clock.monotonic() > until:
            break
        await clock.sleep(POLL_S)
    measured.all_filed = clock.monotonic() - began
    since = record.since(began)
    first = record.first(FILED, began + measured.steps.get(StepKind.FENCED.value, 0.0))
    measured.first_filed = first - began if first is not None else None
    measured.filed, measured.taken = since.count(FILED), since.count(TAKEN)
    measured.longest_wait = since.longest_wait()
    measured.unanswered = sum(each.status == 0 and each.asked < asked_by for each in record.questions)
    for blind in (each for each in since.looks if not each.shown):
        demo.narrator.say(f"+{blind.at - began:4.1f} s  a customer could not see their issues: {blind.why}")
    measured.looks, measured.blind = len(since.looks), sum(not each.shown for each in since.looks)


async def count_unfiled(demo: TwoSites) -> int:
    """How many questions were taken and are not filed yet."""
    taken = {each.subject for each in demo.customers.record.questions if each.status == TAKEN}
    return await asyncio.to_thread(_unfiled, demo, taken)


def _unfiled(demo: TwoSites, taken: set[str]) -> int:
    with suppress(psycopg.OperationalError), psycopg.connect(demo.writable_conninfo(), connect_timeout=5) as connection:
        rows = connection.execute("SELECT subject FROM crm.queries WHERE subject LIKE 'Question %'").fetchall()
        return len(taken - {row[0] for row in rows})
    return len(taken)


async def fail_back(demo: TwoSites) -> None:
    one, _ = demo.sites
    began = demo.clock.monotonic()
    measured = demo.outcome.failback
    demo.narrator.doing(f"switching back to {one}")
    await together(demo.stack.run("failback"), follow_switch(demo, began, measured, number=2))
    await until_all_filed(demo, began, measured)
    demo.gone.discard(PRIMARY)
    demo.narrator.say(
        f"{one} is active again; {measured.taken} questions were accepted during the switch, {measured.filed} were "
        f"filed, and the longest wait was {measured.longest_wait:.1f} s"
    )


async def compare_questions(demo: TwoSites) -> None:
    await demo.customers.stop()
    while await count_unfiled(demo):
        await demo.clock.sleep(POLL_S)
    record = demo.customers.record
    verdict = await asyncio.to_thread(judge_questions, demo.writable_conninfo(), record.questions)
    demo.outcome.verdict = verdict
    demo.narrator.say(verdict.sentence, promised=verdict.promised, lost=len(verdict.lost))
