"""`threefold failover`: makes another site the active one, and shows the switch's progress and what it waits for."""

from __future__ import annotations

from dataclasses import replace
from typing import Any, Final

from rich.markup import escape

from threefold.cli.failover.options import FailoverOptions
from threefold.cli.shared.output import Output
from threefold.cli.shared.progress_bar import JsonProgress
from threefold.features.failover.failover_wiring import (
    lock_data_dir,
    site_files_of,
    standby_manager_of,
    switch_operations,
)
from threefold.features.failover.request_reader import cluster_warning, dry_run, read_request
from threefold.features.failover.switching import switch as procedure
from threefold.features.failover.switching import switch_words
from threefold.features.failover.switching.switch import AbandonedError
from threefold.features.failover.switching.switch_request import check_request, order_facts, refusal
from threefold.features.failover.switching.switch_words import QUIET_S, acting_site, why_waiting
from threefold.kernel.errors import BadInput, Refused, ThreefoldError, Unavailable
from threefold.kernel.report import log_event
from threefold.protect.components import Components, journal_of, site_of
from threefold.protect.guard.guard_wiring import refuse_on_copy
from threefold.protect.leader.site_paths import data_dir_of
from threefold.protect.sites.agent_beacon import BeaconWatch, read_agent
from threefold.protect.sites.switch_journal import SwitchJournal
from threefold.protect.sites.switch_steps import StepKind, Switch, SwitchStep
from threefold.settings.sections.sections import Site

_READ_INTERVAL_S: Final = 1.0
_REPEAT_S: Final = 30.0

_POLL_S = 0.1


class WaitNotes:
    """Prints a reason when it is new, and again after a while."""

    def __init__(self, parts: Components, output: Output) -> None:
        self._parts = parts
        self._output = output
        self._printed: dict[str, float] = {}
        self._steps = 0
        self._step_at = self._read_at = parts.clock.monotonic()
        self._pulse = BeaconWatch(parts.clock)

    def note(self, why: str, hint: str = "") -> None:
        now = self._parts.clock.monotonic()
        if why and now - self._printed.get(why, -_REPEAT_S) >= _REPEAT_S:
            self._printed[why] = now
            self._output.note(f"waiting: {why}" + (f"\n  hint: {hint}" if hint else ""))

    async def observe(self, switch: Switch) -> None:
        """Print why a switch waits, if no step has followed for a while.

        The reason comes from the beacon of the agent that has to act.
        """
        parts, now = self._parts, self._parts.clock.monotonic()
        if len(switch.steps) != self._steps:
            self._steps, self._step_at, self._pulse = len(switch.steps), now, BeaconWatch(parts.clock)
        if now - self._read_at < _READ_INTERVAL_S or now - self._step_at < _READ_INTERVAL_S:
            return
        self._read_at = now
        agent = await read_agent(parts.stores, acting_site(switch), parts.keyring)
        if agent is not None:
            self._pulse.observe(agent.run, agent.beat)
        if now - self._step_at > QUIET_S:
            self.note(*why_waiting(switch, agent if self._pulse.alive else None))


async def failover(given: FailoverOptions) -> None:
    refuse_on_copy(given.settings, "failover")
    if given.until not in {"serving", "protected"}:
        raise BadInput(f"invalid --until: {given.until!r}", hint="use --until serving or --until protected")
    await (_abandon if given.abandon else _switch_over)(given)


async def _switch_over(given: FailoverOptions) -> None:
    output, until = given.output, StepKind(given.until)
    async with given.open("failover") as parts:
        journal = journal_of(parts, by="a person at the command line")
        request = await read_request(
            parts,
            journal,
            to=given.to,
            planned=given.planned,
            here=given.here,
            without_files=given.without_files,
            forced=given.yes,
        )
        if warning := await cluster_warning(parts.settings, request):
            output.warn(warning)
        if request.running is None and refusal(request, forced=given.yes, accepts_loss=given.accept_loss) is None:
            for warning in switch_words.warnings_before(request, strict=parts.settings.failover.strict):
                output.warn(escape(warning))
        if given.dry_run:
            _print_plan(
                output, await dry_run(parts, journal, request, forced=given.yes, accepts_loss=given.accept_loss)
            )
            return
        check_request(request, forced=given.yes, accepts_loss=given.accept_loss)
        if request.at_risk:
            output.warn(f"{escape(request.at_risk)}. Keep the former primary's data folder, if it exists")
        switch = request.running
        if switch is None:
            switch = await journal.order(
                to=request.to,
                reason=given.reason or "a person ordered it",
                planned=given.planned,
                **order_facts(request),
            )
        if request.target is None and given.here:
            switch = await _execute_switch(parts, journal, site_of(parts.settings, request.to), switch, given)
        else:
            switch = await _follow(parts, journal, switch, output, until)
    _print_result(output, switch)


async def _execute_switch(
    parts: Components, journal: SwitchJournal, site: Site, switch: Switch, given: FailoverOptions
) -> Switch:
    """Carry out the switch in this process."""
    output, until, files = given.output, StepKind(given.until), None
    print_steps = _StepPrinter(output)
    try:
        with lock_data_dir(data_dir_of(parts.settings, site)), output.progress() as progress:
            files = site_files_of(parts, site, progress, log_event, given.config)
            standby_manager = standby_manager_of(parts, site, progress, log_event, files=files)
            operations = switch_operations(
                parts, site, standby_manager, journal, progress, log_event, on_step=print_steps
            )
            operations = replace(operations, by_agent=False, held_up=WaitNotes(parts, output).note)
            print_steps(switch)
            switch = await procedure.to_serving(operations, switch)
            return switch if until is StepKind.SERVING else await procedure.to_protected(operations, switch)
    except AbandonedError as abandoned:
        if files is not None:
            files.agents.stop()
        raise _abandoned_error(abandoned.switch) from None
    except (ThreefoldError, OSError):
        if await _may_be_under_way(journal, switch):
            output.warn(escape(switch_words.unfinished_text(switch)))
        raise
    finally:
        if files is not None:
            await files.close()


async def _may_be_under_way(journal: SwitchJournal, switch: Switch) -> bool:
    """Tell whether the switch can still be abandoned. That is assumed if the journal cannot be read."""
    try:
        active = await journal.active()
    except ThreefoldError:
        return not switch.took_over
    return active.under_way and active.switch_number == switch.number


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
        if switch.step(until) is None:
            switches.check_not_superseded(switch)


class _StepPrinter:
    """Prints each step of a switch once."""

    def __init__(self, output: Output) -> None:
        self._output = output
        self._printed = 0

    def __call__(self, switch: Switch) -> None:
        for step in switch.steps[self._printed :]:
            if self._output.as_json:
                self._output.line("step", {"switch": switch.number, **step_facts(step)})
                JsonProgress(self._output.line).step(step.kind, switch_words.STEP_TEXTS[step.kind])
            else:
                self._output.note(f"{step.seconds:8.2f} s  {switch_words.STEP_TEXTS[step.kind]}")
        self._printed = len(switch.steps)


def step_facts(step: SwitchStep) -> dict[str, Any]:
    return {"step": step.kind, "seconds": step.seconds, "at": step.at, "by": step.by, "facts": dict(step.facts)}


def _abandoned_error(switch: Switch) -> Refused:
    reason = switch.last.facts.get("why", "no reason was given")
    return Refused(
        f"switch {switch.number} was abandoned: {reason}",
        hint="the old site is still active; run the command again to order a new switch",
    )


def _print_result(output: Output, switch: Switch) -> None:
    differences = switch.listed(StepKind.SERVING, "differences")
    facts = {
        "switch": switch.number,
        "active": switch.target,
        "dsn": switch.dsn,
        "steps": [step_facts(step) for step in switch.steps],
        "differences": differences,
    }
    files, absent = switch.listed(StepKind.PROMOTING, "files"), switch.listed(StepKind.PROTECTED, "absent")
    if files:
        facts |= {"files": files, "absent_files_agents": absent}
    last = switch.last
    headline = switch_words.result_text(f"[bold]{switch.target}[/]", last.kind.value, last.seconds)
    output.result(facts, *_difference_lines(switch.target, differences), *_files_lines(files, absent), headline)


def _files_lines(files: list[dict[str, Any]], absent: list[str]) -> list[str]:
    lines = []
    for each in files:
        lines.append(escape(switch_words.files_text(each)))
        lines += [f"  [red]incomplete:[/] {escape(text)}" for text in each["problems"]]
        lines += [f"  - {escape(text)}" for text in each["notes"]]
    return lines + [f"[yellow]{escape(switch_words.absent_agent_text(name))}[/]" for name in absent]


def _difference_lines(site: str, differences: list[str]) -> list[str]:
    heading = [switch_words.differences_text(site)] if differences else []
    return [*heading, *(f"  - {escape(each)}" for each in differences)]


def _print_plan(output: Output, facts: dict[str, Any]) -> None:
    lines = [f"From [bold]{facts['from']}[/] to [bold]{facts['to']}[/]" + (", planned" if facts["planned"] else "")]
    lines += [f"  {number}. {text}" for number, text in enumerate(facts["steps"], 1)]
    lines.append(f"Failure detector: {facts['detector']['sentence'] or 'no diagnosis yet'}")
    lines.append(f"Data loss: {escape(facts['lost'])}. Not confirmed yet: {facts['unconfirmed_bytes'] or 0} bytes.")
    lines.append(f"Expected duration: {facts['expected']}. {escape(facts['expected_basis'])}")
    if facts["not_ready"]:
        lines.append(f"[yellow]The standby is not ready:[/] {escape(facts['not_ready'])}")
    lines += _difference_lines(facts["to"], facts["differences"])
    if facts["refused"]:
        lines.append(
            f"[yellow]The switch would be refused now:[/] {escape(facts['refused']['error'])}\n  "
            f"{facts['refused']['hint']}"
        )
    output.result(facts, *lines)


async def _abandon(given: FailoverOptions) -> None:
    async with given.open("failover") as parts:
        journal = journal_of(parts, by="a person at the command line")
        active = await journal.active()
        if not active.under_way or active.switch is None:
            raise Refused("no switch is under way", hint="see `threefold status`")
        switch = await journal.abandon(active.switch.number, "a person abandoned it")
    given.output.result({"switch": switch.number, "abandoned": True}, f"switch {switch.number} is abandoned")
