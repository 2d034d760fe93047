"""The actions that switch sites: fail over, fail back, and continue or abandon a switch.

No job of a switch can be cancelled, and the console's end does not stop it. Only the journal decides a switch's end,
so abandoning is an action of its own. If an agent carries the switch out, the job ends when the new site accepts
writes: the snapshot may take hours. From ``promoting`` on, a job blocks no other: the new site may fail as well.
"""

from __future__ import annotations

import asyncio
import re
import socket
from collections.abc import Iterator
from dataclasses import replace
from typing import Final

from threefold.assembly.bootstrap.components import Components, journal_of, site_of
from threefold.assembly.bootstrap.switch_host import is_carried_out_here, why_not_here
from threefold.assembly.bootstrap.switch_request import cluster_warning, dry_run, read_request
from threefold.console.actions.action import Action, Fields, Preview
from threefold.console.visit import Visit
from threefold.engine.failover.switching.steps import StepKind
from threefold.engine.failover.switching.switch_request import SwitchRequest, health_evidence, refusal
from threefold.engine.failover.switching.switch_words import STEP_TEXTS, differences_text, remaining_steps
from threefold.kernel.errors import Refused
from threefold.kernel.words import sentence, size
from threefold.operations.status.site_words import rebuild_command

_REASON: Final = "--reason=a person ordered it in the console"
_UNTIL_SERVING: Final = "--until=serving"
_SEE_SITES: Final = "the page Sites shows the active site, and the steps of each switch"


def works(request: SwitchRequest) -> bool:
    """Whether the active site works. The DRaaS server decides if the target's agent cannot tell."""
    undecided = request.target is not None and request.target.verdict in {"unknown", "cut-off"}
    return (replace(request, target=None) if undecided else request).seems_healthy


async def _failover(visit: Visit, fields: Fields) -> Preview:
    """The switch is planned while the active site works, unless the field ``force`` is set."""
    async with visit.system.parts() as parts:
        request = await read_request(parts, journal_of(parts), planned=True)
        title, healthy = f"Fail over to {request.to}", works(request)
        if request.running:
            return _during_a_switch(title, request)
        forced = healthy and "force" in fields
        site = site_of(parts.settings, request.to)
        obstacle = None if request.target else await asyncio.to_thread(why_not_here, site)
        request = replace(request, planned=healthy and not forced, here=not (request.target or obstacle))
        options = ["--planned"] * request.planned + ["--yes"] * forced + ["--here" if request.here else _UNTIL_SERVING]
        preview = await _preview(parts, request, title, ["failover", f"--to={request.to}", *options], forced=forced)
    facts = {**preview.facts, "obstacle": obstacle, "can_force": request.planned and not obstacle}
    return replace(preview, facts=facts)


async def _failback(visit: Visit, _: Fields) -> Preview:
    async with visit.system.parts() as parts:
        original = parts.settings.sites()[0].name
        title = f"Fail back to {original}"
        request = await read_request(parts, journal_of(parts), to=original, planned=True)
        if request.running:
            return _during_a_switch(title, request)
        if request.active.site == original:
            return _refused(title, Refused(f"the active site is {original} already", hint=_SEE_SITES))
        preview = await _preview(parts, request, title, ["failback", _UNTIL_SERVING])
    return replace(preview, facts={**preview.facts, "rebuild": "" if request.target else rebuild_command(original)})


async def _preview(
    parts: Components, request: SwitchRequest, title: str, arguments: list[str], *, forced: bool = False
) -> Preview:
    plan = await dry_run(parts, journal_of(parts), request, forced=forced)
    refused, waiting = refusal(request, forced=forced), plan["unconfirmed_bytes"]
    warnings = [*_warnings(parts, request, forced=forced), await cluster_warning(parts.settings, request)]
    first, *steps = plan["steps"]
    evidence = list(request.target.evidence) if request.target else []
    return Preview(
        title,
        title,
        [*arguments, _REASON],
        happens=[f"{first}, {_kind(request, forced=forced)}", *steps],
        takes=f"{sentence(plan['expected'] + ', until the new site accepts writes')} {plan['expected_basis']}",
        loses=sentence(plan["lost"]) + (f" Not confirmed yet: {size(waiting)}." if waiting else ""),
        warnings=[] if refused else list(filter(None, warnings)),
        needs_name=True,
        refusal=refused,
        agreed=(request.active.switch_number, re.sub(r"\d[\d.,]* \w+", "", plan["lost"])),  # an amount may grow
        facts={
            "to": request.to,
            "lists": {f"Evidence at {request.to}:": evidence, differences_text(request.to): plan["differences"]},
        },
    )


def _kind(request: SwitchRequest, *, forced: bool) -> str:
    source = request.active.site
    if request.planned:
        return "planned" + (f", because {source} works: {health_evidence(request)}" if works(request) else "")
    if forced:
        return f"unplanned, although {source} looks healthy"
    cause = request.target.sentence if request.target else f"no DRaaS server receives the changes of {source}"
    return f"unplanned: {cause or 'no diagnosis yet'}"


def _warnings(parts: Components, request: SwitchRequest, *, forced: bool) -> Iterator[str]:
    source, target = request.active.site, request.to
    if request.here:
        folder = site_of(parts.settings, target).data_dir
        yield f"no agent runs at {target}: the database will run on this machine, {socket.gethostname()}, in `{folder}`"
    elif request.target is not None and not request.warm:
        yield f"the standby is not ready: {request.target.copy_why or 'it is being prepared'}"
    if forced or (request.planned and not request.stops_source):
        cause = "" if forced else ", because no agent runs there"
        yield f"PostgreSQL at {source} is not shut down{cause}. Its commits will never return: stop it after the switch"
    elif not request.planned:
        yield f"if PostgreSQL still runs at {source}, its commits will never return: stop it after the switch"
    if request.leader is None or request.leader_silent:
        effect = "wait" if parts.settings.failover.strict else "do not reach the stores"
        yield f"no DRaaS server reports. Commits at {target} {effect} until `threefold protect` runs"


async def _continue(visit: Visit, _: Fields) -> Preview:
    """An agent continues a switch by itself, so this is only for a site without one."""
    title = "Continue the switch"
    async with visit.system.parts() as parts:
        journal = journal_of(parts)
        switch = (await journal.read()).newest
        if switch is None or switch.concluded:
            return _refused(title, Refused("no switch is under way", hint=_SEE_SITES))
        request = await read_request(parts, journal, to=switch.target, planned=switch.planned, here=True)
        site = site_of(parts.settings, switch.target)
        if request.target is not None or is_carried_out_here(site):
            return _refused(title, Refused(f"switch {switch.number} continues by itself", hint=_SEE_SITES))
        if obstacle := await asyncio.to_thread(why_not_here, site, promoting=switch.took_over):
            return _refused(title, Refused(obstacle, hint=f"at {site.name} run `threefold standby --site {site.name}`"))
        preview = await _preview(parts, request, title, ["failover", f"--to={site.name}", "--here"])
    steps = [STEP_TEXTS[kind] for kind in remaining_steps(switch)]
    takes = "The copy is complete: only the promotion and a snapshot remain." if switch.took_over else preview.takes
    return replace(preview, arguments=preview.arguments[:-1], happens=steps, takes=takes, loses="Nothing more.")


async def _abandon(visit: Visit, _: Fields) -> Preview:
    title = "Abandon the switch"
    async with visit.system.parts() as parts:
        switch = (await journal_of(parts).read()).newest
    if switch is None or not switch.under_way:
        return _refused(title, Refused("no switch can be abandoned: that ends with its promotion", hint=_SEE_SITES))
    happens = [
        f"switch {switch.number} to {switch.target} ends, and {switch.source} stays the active site",
        f"commits continue when PostgreSQL runs at {switch.source}, and a DRaaS server has begun a new epoch",
    ]
    return Preview(
        title, title, ["failover", "--abandon"], happens, "About a second.", needs_name=True, agreed=switch.number
    )


def _during_a_switch(title: str, request: SwitchRequest) -> Preview:
    text = f"switch {request.active.switch_number} has not ended yet"
    return _refused(title, Refused(text, hint="wait for it, or continue or abandon it below"))


def _refused(title: str, why: Refused) -> Preview:
    return Preview(title, title, [], [], "", refusal=why)


ACTIONS = [
    Action("failover", "/sites", _failover, runs_to_end=True, group="switch", frees_group=StepKind.PROMOTING),
    Action("failback", "/sites", _failback, runs_to_end=True, group="switch", frees_group=StepKind.PROMOTING),
    Action("continue-switch", "/sites", _continue, runs_to_end=True, frees_group=StepKind.PROMOTING),
    Action("abandon-switch", "/sites", _abandon, runs_to_end=True),
]
