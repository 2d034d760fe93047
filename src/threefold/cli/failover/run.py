"""`threefold failover`: makes another site the active one, and shows the switch's progress."""

from __future__ import annotations

from dataclasses import replace
from typing import Annotated, Any

import typer
from rich.markup import escape

from threefold.assembly import telemetry
from threefold.assembly.bootstrap.components import Components, journal_of, open_parts
from threefold.assembly.bootstrap.failover import (
    data_dir_of,
    lock_data_dir,
    site_of,
    standby_manager_of,
    switch_operations,
)
from threefold.assembly.settings.sections import Settings, Site
from threefold.cli.failover.switch_waits import WaitNotes
from threefold.cli.shared.common import ask_opener, execute
from threefold.cli.shared.options import DryRun, KeyOptions, Reason, opens_the_stores
from threefold.cli.shared.output import Output
from threefold.cli.shared.words import span
from threefold.engine.failover.agent_beacon import wait_for_agent
from threefold.engine.failover.switching import switch as procedure
from threefold.engine.failover.switching.journal import SwitchJournal
from threefold.engine.failover.switching.steps import Step, StepKind, Switch
from threefold.engine.failover.switching.switch import AbandonedError
from threefold.engine.failover.switching.switch_request import (
    SwitchRequest,
    check_request,
    check_site,
    describe,
    order_facts,
)
from threefold.engine.health.beacon import read_leader
from threefold.kernel.errors import BadInput, Refused, Unavailable
from threefold.kernel.wrapped_keys import Opener
from threefold.storage.quorum.upgrade_notice import read_notice

_POLL_S = 0.1

_STEP_TEXTS = {
    StepKind.ORDERED: "ordered",
    StepKind.STOPPED: "the old site's PostgreSQL was shut down",
    StepKind.FENCED: "fenced: the old leader cannot confirm commits, and the end of the log is fixed",
    StepKind.PROMOTING: "the standby has the complete log, and is being promoted",
    StepKind.SERVING: "the new site accepts writes",
    StepKind.PROTECTED: "protected again: a new epoch, a new snapshot",
    StepKind.ABANDONED: "abandoned",
}


@opens_the_stores
def failover(
    given: KeyOptions,
    to: Annotated[
        str | None, typer.Option(help="The site to make active. Default: the site that is not active.", metavar="SITE")
    ] = None,
    planned: Annotated[bool, typer.Option("--planned", help="Shut down the active site's PostgreSQL first.")] = False,
    dry_run: DryRun = False,
    yes: Annotated[
        bool, typer.Option("--yes", "--force", help="Switch even if the active site seems healthy.")
    ] = False,
    here: Annotated[
        bool,
        typer.Option(
            "--here", help="If no agent runs, carry out the switch in this process, on the host with the data folder."
        ),
    ] = False,
    abandon: Annotated[
        bool, typer.Option("--abandon", help="End the switch under way, if its site is not active yet.")
    ] = False,
    reason: Reason = "",
    until: Annotated[
        str, typer.Option(help="Return when the new site is serving, or is protected.", metavar="STEP")
    ] = "protected",
) -> None:
    """Switch to another site: fence the old one, complete the copy, promote it, protect it.

    No confirmed change is lost. To continue an interrupted switch, run the same command again.

    [bold]Examples:[/]

    threefold failover --dry-run

    threefold failover --planned --to eu-cloud
    """
    output, settings = given.output, given.settings()
    if until not in {"serving", "protected"}:
        raise BadInput(f"invalid --until: {until!r}", hint="use --until serving or --until protected")
    options = SwitchOptions(
        to, planned=planned, forced=yes, here=here, reason=reason, until=StepKind(until), dry_run=dry_run
    )
    opener = given.opener()
    work = _abandon(settings, output) if abandon else switch_over(settings, output, options, opener)
    execute(work, output)


class SwitchOptions:
    """The command line's options for a switch."""

    def __init__(
        self,
        to: str | None,
        *,
        planned: bool,
        forced: bool,
        here: bool,
        reason: str,
        until: StepKind = StepKind.PROTECTED,
        dry_run: bool = False,
    ) -> None:
        self.to, self.planned, self.forced, self.here = to, planned, forced, here
        self.reason, self.until, self.dry_run = reason, until, dry_run


async def switch_over(settings: Settings, output: Output, options: SwitchOptions, opener: Opener | None) -> None:
    async with open_parts(settings, opener=opener, ask=ask_opener, verb="failover") as parts:
        journal = journal_of(parts, by="a person at the command line")
        request, site = await _read_request(parts, journal, options)
        if not request.active.under_way and (notice := await read_notice(parts.stores, parts.keyring)).in_progress:
            raise Refused(
                f"cannot switch while {notice.sentence}",
                hint="run `threefold upgrade finish` first; with --force if the primary is lost",
            )
        if options.dry_run:
            check_site(request)
            _print_plan(output, describe(request, parts.clock.now(), forced=options.forced))
            return
        check_request(request, forced=options.forced)
        switch = request.active.switch if request.active.under_way else None
        if switch is None:
            switch = await journal.order(
                to=request.to,
                reason=options.reason or "a person ordered it",
                planned=options.planned,
                **order_facts(request),
            )
        if request.target is None and options.here:
            switch = await _execute_switch(parts, journal, site, switch, output, options.until)
        else:
            switch = await _follow(parts, journal, switch, output, options.until)
    _print_result(output, switch)


async def _read_request(
    parts: Components, journal: SwitchJournal, options: SwitchOptions
) -> tuple[SwitchRequest, Site]:
    active = await journal.active()
    sites = parts.settings.sites()
    to = options.to or (active.switch.target if active.under_way and active.switch else None)
    to = to or next(site.name for site in reversed(sites) if site.name != active.site)
    site = site_of(parts.settings, to)
    target = await wait_for_agent(parts.stores, to, parts.keyring, parts.clock)
    source = None
    if options.planned:
        source = await wait_for_agent(parts.stores, active.site, parts.keyring, parts.clock)
    leader = await read_leader(parts.stores, parts.keyring)
    return SwitchRequest(to, active, options.planned, target, source, leader, options.here), site


async def _execute_switch(
    parts: Components, journal: SwitchJournal, site: Site, switch: Switch, output: Output, until: StepKind
) -> Switch:
    """Carry out the switch in this process."""
    progress = output.progress()
    print_steps = _StepPrinter(output)
    try:
        with lock_data_dir(data_dir_of(parts.settings, site)):
            standby_manager = standby_manager_of(parts, site, progress, telemetry.report)
            operations = switch_operations(
                parts, site, standby_manager, journal, progress, telemetry.report, on_step=print_steps
            )
            operations = replace(operations, held_up=WaitNotes(parts, output).note)
            print_steps(switch)
            switch = await procedure.to_serving(operations, switch)
            return switch if until is StepKind.SERVING else await procedure.to_protected(operations, switch)
    except AbandonedError as abandoned:
        raise _abandoned_error(abandoned.switch) from None
    finally:
        output.finish(progress)


async def _follow(parts: Components, journal: SwitchJournal, switch: Switch, output: Output, until: StepKind) -> Switch:
    """Show the switch's progress while an agent carries it out."""
    print_steps, waits = _StepPrinter(output), WaitNotes(parts, output)
    while True:
        print_steps(switch)
        if switch.abandoned:
            raise _abandoned_error(switch)
        if switch.step(until) is not None:
            return switch
        await waits.observe(switch)
        await parts.clock.sleep(_POLL_S)
        try:
            switches = await journal.read()
        except Unavailable as error:
            waits.note(error.message, error.hint)
            continue
        switch = next(each for each in switches.all if each.number == switch.number)


class _StepPrinter:
    """Prints each step of a switch once."""

    def __init__(self, output: Output) -> None:
        self._output = output
        self._printed = 0

    def __call__(self, switch: Switch) -> None:
        for step in switch.steps[self._printed :]:
            if self._output.as_json:
                self._output.line("step", {"switch": switch.number, **step_facts(step)})
            else:
                self._output.note(f"{step.seconds:8.2f} s  {_STEP_TEXTS[step.kind]}")
        self._printed = len(switch.steps)


def step_facts(step: Step) -> dict[str, Any]:
    return {"step": step.kind, "seconds": step.seconds, "at": step.at, "by": step.by, "facts": dict(step.facts)}


def _abandoned_error(switch: Switch) -> Refused:
    reason = switch.last.facts.get("why", "no reason was given")
    return Refused(
        f"switch {switch.number} was abandoned: {reason}",
        hint="the old site is still active; run the command again to order a new switch",
    )


def _print_result(output: Output, switch: Switch) -> None:
    serving = switch.step(StepKind.SERVING)
    differences = list(serving.facts.get("differences", ())) if serving else []
    facts = {
        "switch": switch.number,
        "active": switch.target,
        "dsn": switch.dsn,
        "steps": [step_facts(step) for step in switch.steps],
        "differences": differences,
    }
    last = switch.last
    headline = f"[bold]{switch.target}[/] is the active site, {last.kind.value} after {span(last.seconds)}."
    output.result(facts, *_difference_lines(switch.target, differences), headline)


def _difference_lines(site: str, differences: list[str]) -> list[str]:
    heading = [f"The server at {site} differs from the one that it replaces:"] if differences else []
    return [*heading, *(f"  - {escape(each)}" for each in differences)]


def _print_plan(output: Output, facts: dict[str, Any]) -> None:
    lines = [f"From [bold]{facts['from']}[/] to [bold]{facts['to']}[/]" + (", planned" if facts["planned"] else "")]
    lines += [f"  {number}. {text}" for number, text in enumerate(facts["steps"], 1)]
    lines.append(f"Failure detector: {facts['detector']['sentence'] or 'no diagnosis yet'}")
    lines.append(f"Data loss: {facts['lost']}. Not confirmed yet: {facts['unconfirmed_bytes'] or 0} bytes.")
    lines.append(f"Expected duration: {facts['expected']}.")
    if facts["not_ready"]:
        lines.append(f"[yellow]The standby is not ready:[/] {escape(facts['not_ready'])}")
    lines += _difference_lines(facts["to"], facts["differences"])
    if facts["refused"]:
        lines.append(
            f"[yellow]The switch would be refused now:[/] {escape(facts['refused']['error'])}\n  "
            f"{facts['refused']['hint']}"
        )
    output.result(facts, *lines)


async def _abandon(settings: Settings, output: Output) -> None:
    async with open_parts(settings, verb="failover") as parts:
        journal = journal_of(parts, by="a person at the command line")
        active = await journal.active()
        if not active.under_way or active.switch is None:
            raise Refused("no switch is under way", hint="see `threefold status`")
        switch = await journal.abandon(active.switch.number, "a person abandoned it")
    output.result({"switch": switch.number, "abandoned": True}, f"switch {switch.number} is abandoned")
