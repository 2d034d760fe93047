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

from threefold.features.console.actions.action import ConsoleAction, Fields, Preview
from threefold.features.console.console_visit import Visit
from threefold.features.console.console_words import STEP_WORDS
from threefold.features.failover.failover_health import rebuild_command
from threefold.features.failover.request_reader import cluster_warning, dry_run, read_request
from threefold.features.failover.switch_host import is_carried_out_here, why_not_here
from threefold.features.failover.switching.switch_request import SwitchRequest, health_evidence, refusal
from threefold.features.failover.switching.switch_words import differences_text, remaining_steps
from threefold.health.rules.health_settings import setup_of
from threefold.kernel.errors import Refused
from threefold.kernel.output.words import sentence, size
from threefold.protect.components import Components, journal_of, site_of
from threefold.protect.sites.switch_steps import StepKind

_REASON: Final = "--reason=a person ordered it in the console"
_UNTIL_SERVING: Final = "--until=serving"
_FIGURES: Final = re.compile(r"\d[\d.,]* \w+|\d")  # an amount or a time may advance after the preview
_SEE_SITES: Final = "the page Sites shows the active site, and the steps of each switch"


def works(request: SwitchRequest) -> bool:
    """Whether the active site works. The DRaaS server decides if the target's agent cannot tell."""
    return (request if request.is_diagnosed else replace(request, target=None)).seems_healthy


async def _failover(visit: Visit, fields: Fields) -> Preview:
    """The switch is planned while the active site works, unless the field ``force`` is set."""
    async with visit.system.parts() as parts:
        request = await read_request(parts, journal_of(parts), planned=True)
        title = f"Fail over to {request.to}" if request.warm else f"Restore and switch to {request.to}"
        healthy = works(request)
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
    """Build the confirmation page of a switch of sites from a dry run.

    If saved work is at risk, the command accepts its loss, and the form asks for that consent.
    """
    plan = await dry_run(parts, journal_of(parts), request, forced=forced, accepts_loss=True)
    refused, waiting = refusal(request, forced=forced, accepts_loss=True), plan["unconfirmed_bytes"]
    consent = f"I accept that work which was saved only at {request.active.site} is missing at {request.to}."
    warnings = [*_warnings(parts, request, forced=forced), await cluster_warning(parts.settings, request)]
    evidence = list(request.target.evidence) if request.target else []
    return Preview(
        title,
        title,
        [*arguments, *["--accept-loss"] * bool(request.at_risk), _REASON],
        happens=list(_steps(request, forced=forced)),
        takes=f"{sentence(plan['expected'] + ', until the new site accepts writes')} {plan['expected_basis']}",
        loses=sentence(plan["lost"]) + (f" Saves that still wait: {size(waiting)}." if waiting else ""),
        warnings=[] if refused else list(filter(None, warnings)),
        needs_name=True,
        refusal=refused,
        agreed=(request.active.switch_number, _FIGURES.sub("", plan["lost"])),
        consent=consent if request.at_risk else "",
        facts={
            "to": request.to,
            "lists": {differences_text(request.to): plan["differences"]},
            "folded": {f"Evidence at {request.to}": evidence, "The steps in technical terms": plan["steps"]},
        },
    )


def _steps(request: SwitchRequest, *, forced: bool) -> Iterator[str]:
    """Say the steps of the dry run in plain words."""
    source, target = request.active.site, request.to
    yield f"the switch is {_kind(request, forced=forced)}"
    if request.stops_source:
        yield f"PostgreSQL at {source} is shut down cleanly"
    yield f"the site {source} is locked out of the stores, which take no more changes from it"
    if request.warm:
        yield f"the standby at {target} gets the last changes from the stores"
    else:
        yield f"the database is restored from the stores at {target}"
    yield from (f"the files {each['name']} are completed in `{each['path']}`" for each in request.copies)
    yield f"the site {target} becomes active, and accepts writes. You then send the application there"
    yield "the protection continues there, with a new snapshot"


def _kind(request: SwitchRequest, *, forced: bool) -> str:
    source = request.active.site
    if request.planned:
        return "planned" + (f", because {source} works: {health_evidence(request)}" if works(request) else "")
    if forced:
        return f"unplanned, although {source} looks healthy"
    cause = request.target.sentence if request.target else f"Threefold receives no changes from {source}"
    return f"unplanned: {cause or 'no diagnosis yet'}"


def _warnings(parts: Components, request: SwitchRequest, *, forced: bool) -> Iterator[str]:
    source, target = request.active.site, request.to
    if request.at_risk:
        yield f"this switch can lose saved work. Keep the data folder at {source}, if it exists: it may have that work"
    if request.here:
        folder, host = site_of(parts.settings, target).data_dir, socket.gethostname()
        yield f"no standby runs at {target}: the database will run on this machine, {host}, in `{folder}`"
    elif request.target is not None and not request.warm:
        yield f"the standby is not ready: {request.target.copy_why or 'it is being prepared'}"
    afterwards = "saves there will hang: stop it after the switch"
    if request.at_risk:
        afterwards = "it may go on saving until it learns of the switch, and that work is lost: stop it first"
    if forced or (request.planned and not request.stops_source):
        cause = "" if forced else ", because `threefold standby` does not run there"
        yield f"PostgreSQL at {source} is not shut down{cause}, so {afterwards}"
    elif not request.planned:
        yield f"if PostgreSQL still runs at {source}, {afterwards}"
    if request.leader is None or request.leader_silent:
        effect = "wait" if parts.settings.failover.strict else "do not reach the stores"
        start = setup_of(parts.settings).protect or "threefold protect"
        yield f"Threefold copies no changes now. Saves at {target} {effect} until `{start}` runs"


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
    steps = [STEP_WORDS[kind] for kind in remaining_steps(switch)]
    takes = "The copy is complete: only its start and a snapshot remain." if switch.took_over else preview.takes
    return replace(preview, arguments=preview.arguments[:-1], happens=steps, takes=takes, loses="Nothing more.")


async def _abandon(visit: Visit, _: Fields) -> Preview:
    title = "Abandon the switch"
    async with visit.system.parts() as parts:
        switch = (await journal_of(parts).read()).newest
    if switch is None or not switch.under_way:
        return _refused(
            title, Refused("no switch can be abandoned: that ends when the new site takes over", hint=_SEE_SITES)
        )
    happens = [
        f"switch {switch.number} to {switch.target} ends, and {switch.source} stays the active site",
        f"users can save again when PostgreSQL runs at {switch.source}, and Threefold has reconnected to it",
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
    ConsoleAction("failover", "/sites", _failover, runs_to_end=True, group="switch", frees_group=StepKind.PROMOTING),
    ConsoleAction("failback", "/sites", _failback, runs_to_end=True, group="switch", frees_group=StepKind.PROMOTING),
    ConsoleAction("continue-switch", "/sites", _continue, runs_to_end=True, frees_group=StepKind.PROMOTING),
    ConsoleAction("abandon-switch", "/sites", _abandon, runs_to_end=True),
]
