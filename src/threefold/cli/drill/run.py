"""`threefold drill run`: recovers the newest state into an isolated copy, checks it, and writes the report."""

from __future__ import annotations

import asyncio
import signal
from collections.abc import Iterator
from contextlib import AbstractAsyncContextManager, AsyncExitStack, ExitStack, contextmanager
from dataclasses import asdict
from functools import partial
from typing import Final

from rich.markup import escape
from rich.table import Table

from threefold.cli.drill.options import DrillRunOptions
from threefold.cli.drill.short_output import MAX_LINES, failure_texts, height, hidden, passed_lines, progress_line, took
from threefold.cli.shared import terminal_format
from threefold.cli.shared.output import Output
from threefold.cli.shared.progress_bar import BarProgress
from threefold.features.drill import result_words, workspace
from threefold.features.drill.drill_result import DrillFailure, DrillResult, Estimate
from threefold.features.drill.drill_runner import DrillRunner
from threefold.features.drill.drill_wiring import drill_setup, plan_named
from threefold.features.drill.reports.archive import KeptReport
from threefold.features.drill.reports_wiring import archive_of
from threefold.features.drill.result_words import needs
from threefold.features.drill.setup import DrillSetup
from threefold.features.drill.workspace import already_running
from threefold.kernel.errors import BadInput, Refused, ThreefoldError
from threefold.kernel.machine.malloc import keep_large_blocks
from threefold.kernel.machine.out_of_memory import give_way_for_memory
from threefold.kernel.output.progress import NoProgress
from threefold.kernel.output.words import duration
from threefold.protect.components import Components, open_parts
from threefold.recover.folder.running_mark import present, system_id
from threefold.settings.price_table import prices_of
from threefold.settings.sections.drill_section import DEFAULT_PLAN
from threefold.settings.sections.sections import Settings

_SIGNALS: Final = {signal.SIGINT: "Ctrl-C", signal.SIGTERM: "SIGTERM", signal.SIGHUP: "SIGHUP"}
_SHEET_LINES: Final = 4  # for the notes of --from-stores
_COLOURS: Final = {"passed": "green", "failed": "red", "stopped": "yellow", "skipped": "yellow"}


async def run(given: DrillRunOptions) -> None:
    keep_large_blocks()
    give_way_for_memory()
    if given.from_stores or given.recovery_file:
        from threefold.cli.drill.from_sheet import folder_from_stores  # noqa: PLC0415 - only with --from-stores

        async with folder_from_stores(given) as (settings, origin):
            await _run(given, settings, open_parts(settings, verb="drill"), origin)
        return
    if given.store or given.name or given.trust_settings:
        raise BadInput("--store, --name and --trust-settings need --from-stores", hint="add it, or omit them")
    await _run(given, given.settings, given.open("drill"))


async def _run(
    given: DrillRunOptions, settings: Settings, opening: AbstractAsyncContextManager[Components], from_stores: str = ""
) -> None:
    output = given.output
    plan = plan_named(settings, given.plan or DEFAULT_PLAN)
    prices = prices_of(settings)
    async with opening as parts, AsyncExitStack() as turn:
        if given.if_due and not await _is_due(parts, output):
            return
        if given.if_due and not given.dry_run:
            waited = await turn.enter_async_context(workspace.turn_on_machine(parts.clock, output.note))
            if waited and not await _is_due(parts, output):
                return
        setup = drill_setup(parts, plan, prices, from_stores=from_stores)
        if given.dry_run:
            await _estimate(setup, output)
            return
        with present("drill", system_id(parts)) as first:
            if not first:
                raise already_running()
            setup.workspace.claim()
            try:
                await _drill(parts, setup, output)
            finally:
                setup.workspace.release()


async def _is_due(parts: Components, output: Output) -> bool:
    due = await archive_of(parts).due()
    if not due.run:
        output.result({"due": False, "next_due": due.next_due, "text": due.text}, due.text)
    return due.run


async def _estimate(setup: DrillSetup, output: Output) -> None:
    result = await DrillRunner(setup, NoProgress(), lambda _: None).estimate()
    if (estimate := result.estimate) is not None:
        facts = {"dry_run": True, "estimate": asdict(estimate), "criteria": asdict(result.criteria)}
        facts["timing"] = result.timing and asdict(result.timing)
        output.result(facts, needs(estimate), *estimate.basis, f"The copy would be in {setup.workspace.path.parent}.")


async def _drill(parts: Components, setup: DrillSetup, output: Output) -> None:
    archive = archive_of(parts)
    said: list[str] = []  # the lines that stay on the screen

    def announce(estimate: Estimate) -> None:
        said.append(needs(estimate))
        with hidden(progress):
            (progress.note if output.shows_details else output.note)(said[-1])

    with ExitStack() as signals:
        with output.progress() if output.shows_details else progress_line(output) as progress:
            show_failure = partial(progress.close, failed=True) if isinstance(progress, BarProgress) else lambda: None
            drill = DrillRunner(setup, progress, announce, show_failure)
            signals.enter_context(_interruptible(drill))
            if killed := await drill.left_over():
                report = await archive.keep(killed)
                setup.workspace.forget()
                said.append(
                    f"the drill of {killed.began_at} was killed; its copy is removed, its report is in {report.folder}"
                )
                with hidden(progress):
                    output.warn(said[-1])
            result = await drill.run()
        kept = await archive.keep(result)
    if result.outcome == "passed" and result.recovery_seconds:
        parts.recorder.recovered(result.recovery_seconds, drill.recovered_bytes)
    if output.shows_details:
        _show(result, kept, drill.unmatched_files, output)
    else:
        _show_briefly(result, kept, drill.unmatched_files, output, MAX_LINES - height(*said))


@contextmanager
def _interruptible(drill: DrillRunner) -> Iterator[None]:
    """A signal fails the drill. Further ones do not interrupt the clean-up and the report."""
    loop = asyncio.get_running_loop()
    handled = [number for number in _SIGNALS if number != signal.SIGHUP or signal.getsignal(number) != signal.SIG_IGN]
    for number in handled:
        loop.add_signal_handler(number, drill.interrupt, f"it was interrupted by {_SIGNALS[number]}")
    try:
        yield
    finally:
        for number in handled:
            loop.remove_signal_handler(number)


def _show(result: DrillResult, kept: KeptReport, unmatched: list[str], output: Output) -> None:
    """Print the result of a drill, and raise an error if it has not passed.

    ``unmatched`` holds the files that failed a check, which the report does not name.
    """
    for warning in kept.warnings:
        output.warn(warning)
    report = {"folder": kept.folder, "name": kept.name, "sha256": kept.sha256, "stored": kept.stored}
    facts = {**asdict(result), "report": report, "next_due": kept.next_due, "unmatched_files": unmatched}
    output.result(facts, _steps(result), _summary(result), "", _verdict(result, kept), escape(_report_line(kept)))
    if (failure := result.failure) is not None:
        examples = f"; for example {', '.join(unmatched)}" if unmatched else ""
        raise _error(result, _reason(result, failure) + examples, failure.hint)


def _show_briefly(result: DrillResult, kept: KeptReport, unmatched: list[str], output: Output, room: int) -> None:
    """Do as `_show` does, but in ``room`` lines."""
    for warning in kept.warnings:
        output.warn(warning)
    duration_line, report = f"It took {took(result)}.", _report_line(kept)
    room -= 1 + height(duration_line, report, *(f"warning: {each}" for each in kept.warnings))
    room -= _SHEET_LINES if result.scope.from_stores else 0
    lines = [duration_line] if result.failure else [duration_line, *passed_lines(result, room)]
    output.report({}, _verdict(result, kept), *map(escape, lines))
    output.result({}, escape(report))  # the path stays whole
    if (failure := result.failure) is not None:
        raise _error(result, *failure_texts(_reason(result, failure), unmatched, failure.hint, room))


def _verdict(result: DrillResult, kept: KeptReport) -> str:
    next_due = f" The next one is due on {kept.next_due}." if result.outcome == "passed" else ""
    return f"[bold {_COLOURS[result.outcome]}]{result_words.verdict(result)}[/]{next_due}"


def _report_line(kept: KeptReport) -> str:
    return f"Report: {kept.folder / 'report.html'}"


def _reason(result: DrillResult, failure: DrillFailure) -> str:
    return f"the drill {result.outcome} at the step {failure.step}: {failure.reason}"


def _error(result: DrillResult, message: str, hint: str) -> ThreefoldError:
    return (Refused if result.outcome == "stopped" else ThreefoldError)(message, hint=hint)


def _steps(result: DrillResult) -> Table:
    rows = terminal_format.table("step", "result", "took", title=f"Drill {result.id}")
    rows.columns[2].justify = "right"
    for step in result.steps:
        colour = "yellow" if step.outcome == "passed" and step.not_passed else _COLOURS[step.outcome]
        rows.add_row(step.title, f"[{colour}]{result_words.step_verdict(result, step)}[/]", duration(step.seconds))
    return rows


def _summary(result: DrillResult) -> Table:
    rows = terminal_format.facts_table()
    for title, text in result_words.summary(result):
        rows.add_row(title, escape(text))
    return rows
