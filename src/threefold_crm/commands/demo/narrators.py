"""Displays the demo: messages that scroll, above a panel that is updated in place.

The panel shows the number and rate of confirmed changes, and the state of each process. Without a terminal the
messages are plain lines; with ``--json`` they are JSON lines.

`threefold demo --failover` and `threefold demo --incident` end with summaries of their own.
"""

from __future__ import annotations

import asyncio
import shlex
import textwrap
from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import asynccontextmanager
from typing import Any

from rich.console import Console, Group, RenderableType
from rich.live import Live
from rich.markup import escape
from rich.padding import Padding
from rich.rule import Rule
from rich.spinner import Spinner
from rich.table import Table
from rich.text import Text

from threefold.cli.shared import terminal_format
from threefold.cli.shared.output import Output
from threefold.cli.shared.terminal import Terminal
from threefold.host.process_table import ProcessRole
from threefold.kernel.clock import Clock, SystemClock
from threefold.kernel.output.words import duration, size
from threefold_crm.demo.incident_day import IncidentDay
from threefold_crm.demo.incident_outcome import IncidentOutcome
from threefold_crm.demo.narrator import DemoOutcome, DemoPicture, Narrator
from threefold_crm.demo.two_sites import FailoverOutcome, SwitchMeasurements, TwoSites
from threefold_crm.demo.world import PRIMARY, World

_WIDTH = 100
_BARS = " ▁▂▃▄▅▆▇█"
_NAMES = {PRIMARY: "PostgreSQL", ProcessRole.PROTECT: "protection service"}
_ORDER = (PRIMARY, ProcessRole.PROTECT, "S1", "S2", "S3")
_STATE_TEXTS = {
    "running": "[green]● running[/]",
    "stopped": "[yellow]❚❚ stopped[/]",
    "gone": "[bold red]✖ destroyed[/]",
    "dead": "[bold red]✖ dead[/]",
}

_PERIODS = {"before": "before the disaster", "during": "without a database", "after": "at the second site"}


@asynccontextmanager
async def make_narrator(output: Output) -> AsyncIterator[Narrator]:
    """The narrator for the output that the options select."""
    if output.as_json:
        yield JsonNarrator(output)
        return
    console = Terminal()
    if output.quiet or not console.is_terminal:
        yield PlainNarrator(output, SystemClock())
        return
    stage = TerminalNarrator(console, SystemClock())
    with stage.live:
        refreshing = asyncio.create_task(stage.keep_refreshing())
        try:
            yield stage
        finally:
            refreshing.cancel()
            stage.end()


class JsonNarrator:
    """Writes JSON lines of type ``act``, ``say``, ``doing`` and ``picture``."""

    def __init__(self, output: Output) -> None:
        self._line = output.line

    def act(self, number: int, title: str, why: str) -> None:
        self._line("act", {"number": number, "title": title, "why": why})

    def say(self, text: str, **facts: Any) -> None:
        self._line("say", {"text": text, **facts})

    def doing(self, text: str) -> None:
        self._line("doing", {"text": text})

    def picture(self, picture: DemoPicture) -> None:
        rate = picture.per_second[-1] if picture.per_second else 0
        self._line(
            "picture",
            {"acked": picture.acked, "per_second": rate, "p99_ms": picture.p99_ms, "processes": picture.processes},
        )


class PlainNarrator:
    """Writes plain lines, with the seconds since the start."""

    def __init__(self, output: Output, clock: Clock) -> None:
        self._output = output
        self._clock = clock
        self._began = clock.monotonic()

    def act(self, number: int, title: str, why: str) -> None:
        self._output.note(f"\nAct {number}: {title}\n{textwrap.indent(textwrap.fill(why, 90), '  ')}")

    def say(self, text: str, **facts: Any) -> None:
        del facts
        self._output.note(f"  {self._clock.monotonic() - self._began:5.1f} s  {text}")

    def doing(self, text: str) -> None:
        self.say(f"{text} ...")

    def picture(self, picture: DemoPicture) -> None: ...


class TerminalNarrator:
    """Writes lines on a terminal, above a panel that is refreshed eight times a second."""

    def __init__(self, console: Console, clock: Clock) -> None:
        self._console = console
        self._clock = clock
        self._began = clock.monotonic()
        self._picture = DemoPicture()
        self._doing = ""
        self._spinner = Spinner("dots", style="cyan")
        self._over = False
        # No automatic refresh: Rich would do it in another thread, which could disturb the lines above the panel.
        self.live = Live(console=console, auto_refresh=False, get_renderable=self._render, transient=True)

    async def keep_refreshing(self) -> None:
        while True:
            self.live.refresh()
            await self._clock.sleep(1 / 8)

    def act(self, number: int, title: str, why: str) -> None:
        self._doing = ""
        width = min(self._console.width, _WIDTH)
        self._console.print()
        self._console.print(
            Rule(f"[bold]Act {number}[/]  {title}", align="left", style="cyan", characters="─"), width=width
        )
        self._console.print(Padding(Text(why, style="dim"), (0, 2)), width=width)

    def say(self, text: str, **facts: Any) -> None:
        del facts
        self._doing = ""
        seconds = self._clock.monotonic() - self._began
        line = Table.grid(padding=(0, 1))
        line.add_column(justify="right", style="dim", width=8)
        line.add_column()
        line.add_row(f"{seconds:.1f} s", Text(text))
        self._console.print(line, width=min(self._console.width, _WIDTH))

    def doing(self, text: str) -> None:
        self._doing = text

    def picture(self, picture: DemoPicture) -> None:
        self._picture = picture

    def end(self) -> None:
        self._over = True
        self.live.refresh()

    def _render(self) -> RenderableType:
        if self._over:
            return Text()
        parts: list[RenderableType] = []
        if self._doing:
            self._spinner.update(text=Text(f" {self._doing}", style="cyan"))
            parts.append(Padding(self._spinner, (0, 0, 0, 7)))
        parts.append(self._panel())
        return Group(*parts)

    def _panel(self) -> RenderableType:
        picture = self._picture
        if not picture.processes:
            return Text()
        grid = Table.grid(padding=(0, 3))
        names, states = [], []
        for name in _ORDER:
            if name in picture.processes:
                names.append(Text(_NAMES.get(name, name), style="bold"))
                states.append(Text.from_markup(self._state_text(name, picture)))
        grid.add_row(*names)
        grid.add_row(*states)
        parts: list[RenderableType] = [Rule(style="dim"), grid]
        if picture.acked:
            parts.append(Text.from_markup(_rates(picture)))
        return Padding(Group(*parts), (1, 2, 0, 2))

    def _state_text(self, name: str, picture: DemoPicture) -> str:
        state = picture.processes[name]
        missing = picture.missing.get(name, 0)
        if state == "running" and missing:
            return f"[yellow]◐ {missing} to fill[/]"
        return _STATE_TEXTS.get(state, state)


def _rates(picture: DemoPicture) -> str:
    rates = list(picture.per_second)
    rate = round(sum(rates[-4:]) / len(rates[-4:])) if rates else 0
    return (
        f"[bold]{picture.acked:,}[/] changes confirmed   [cyan]{_bars(rates)}[/] {rate}/s   "
        f"p50 {picture.p50_ms:.0f} ms  p99 {picture.p99_ms:.0f} ms"
    )


def _bars(rates: Sequence[int]) -> str:
    top = max(rates, default=0) or 1
    return "".join(_BARS[round(rate / top * (len(_BARS) - 1))] for rate in rates[-24:])


def outcome_table(outcome: DemoOutcome) -> RenderableType:
    """The summary: the confirmed and lost changes, and the measurements."""
    rows = terminal_format.facts_table("Summary")
    verdict = outcome.latest
    if verdict is not None:
        mark = "[bold green]0[/]" if verdict.exact else f"[bold red]{verdict.lost_changes}[/]"
        rows.add_row("changes confirmed", f"[bold]{verdict.acked:,}[/]")
        rows.add_row("changes lost", f"{mark}   ({verdict.in_flight} more were in progress, not confirmed)")
        rows.add_row("rows compared", f"{sum(verdict.rows.values()):,} in {len(verdict.rows)} tables, every column")
    rows.add_row("RPO", "0" if outcome.exact else "[bold red]not 0[/]")
    took = duration(outcome.writable_seconds)
    rows.add_row("RTO", f"[bold]{took}[/] from the failure to the first change ({_phases(outcome.recovery)})")
    rows.add_row(
        "the CRM's pages", f"available after {duration(outcome.crm_seconds)}, for an employee with a new laptop"
    )
    back = f"{outcome.contacts_back:,} of {outcome.contacts_deleted:,} recovered, {_phases(outcome.before)}"
    rows.add_row("deleted contacts", back)
    for name, pace in (("all stores running", outcome.healthy), ("S3 suspended", outcome.one_store_stopped)):
        if pace is not None:
            rows.add_row(
                name, f"{pace.per_second:.0f} changes a second, p50 {pace.p50_ms:.0f} ms, p99 {pace.p99_ms:.0f} ms"
            )
    rows.add_row("S3 complete again after", duration(outcome.filled_in_seconds))
    sent = outcome.snapshot.get("bytes_sent", 0)
    rows.add_row("database", f"{size(outcome.database_bytes)}; its snapshot {size(sent)} in each store")
    rows.add_row("stored", ", ".join(f"{name} {size(held)}" for name, held in outcome.stored_bytes.items()))
    rows.add_row("puts", ", ".join(f"{name} {count:,}" for name, count in outcome.puts.items()))
    rows.add_row("PostgreSQL", outcome.postgresql)
    return Group(Text(), rows, Text())


def closing_note(world: World, *, keep: bool, folder: object) -> str:
    """Return the demo's last message: with ``keep`` the commands to use and stop it, otherwise what remains."""
    if not keep:
        return (
            f"Everything is stopped. The files remain in {world.home.folder}."
            if folder
            else "Everything is stopped and deleted."
        )
    home, outcome = world.home, world.outcome
    pids = [child.pid for name, child in world.stack.children.items() if name not in world.gone]
    pids += [found["pid"] for found in (outcome.recovery, outcome.before) if found.get("pid")]
    lines = [
        f"[bold]Everything keeps running[/] in {home.folder}:",
        f"  export PGPASSWORD=$(cat {shlex.quote(str(home.folder))}/secrets/crm.password)",
        f"  the CRM's pages:         {outcome.crm.get('link')}   (enrols one device)",
        f"  the recovered database:  psql {_psql(outcome.recovery)}",
        f"  before the deletion:     psql {_psql(outcome.before)}",
        f"  the recovery points:     threefold list --config {shlex.quote(str(home.config))}",
        f"  stop everything:         kill {' '.join(map(str, pids))}",
    ]
    return "\n".join(lines)


def _psql(recovered: Mapping[str, Any]) -> str:
    return f"-h 127.0.0.1 -p {recovered.get('port')} -U crm crm"


def _phases(recovered: Mapping[str, Any]) -> str:
    names = {"plan": "plan", "restore": "snapshot", "wal": "log", "replay": "replay"}
    return ", ".join(
        f"{names.get(name, name)} {duration(seconds)}" for name, seconds in recovered.get("seconds", {}).items()
    )


def failover_table(outcome: FailoverOutcome) -> RenderableType:
    """The confirmed and lost questions of the customers, and the duration of each switch."""
    rows = terminal_format.facts_table("Summary")
    verdict = outcome.verdict
    if verdict is not None:
        mark = "[bold green]0[/]" if not verdict.lost else f"[bold red]{len(verdict.lost)}[/]"
        rows.add_row("questions confirmed", f"[bold]{verdict.promised:,}[/]")
        rows.add_row("lost", mark)
        rows.add_row("duplicated or out of order", str(len(verdict.twice) + len(verdict.disordered)))
    rows.add_row("detected", outcome.sentence)
    rows.add_row("fail-over", _steps(outcome.failover))
    rows.add_row("  its customers", _customers(outcome.failover))
    rows.add_row("old site rebuilt in", duration(outcome.rebuilt_seconds))
    rows.add_row("planned fail-back", _steps(outcome.failback))
    rows.add_row("  its customers", _customers(outcome.failback))
    return Group(Text(), rows, Text())


def _steps(switch: SwitchMeasurements) -> str:
    names = {"ordered": "decided", "fenced": "fenced", "serving": "accepts writes", "protected": "protected again"}
    parts = [f"{name} {duration(switch.steps[step])}" for step, name in names.items() if step in switch.steps]
    if switch.first_filed is not None:
        parts.append(f"[bold]first question filed {duration(switch.first_filed)}[/]")
    return ", ".join(parts)


def _customers(switch: SwitchMeasurements) -> str:
    blind = f"[red]{switch.blind}[/]" if switch.blind else "0"
    return (
        f"{switch.filed:,} questions filed, {switch.taken:,} accepted and filed later, {switch.unanswered} unanswered; "
        f"{switch.looks:,} requests for own issues, {blind} failed; longest wait {duration(switch.longest_wait)}"
    )


def failover_closing_note(run: TwoSites, *, keep: bool, folder: object) -> str:
    """Return the demo's last message: with ``keep`` the commands to use and stop it, otherwise what remains."""
    if not keep:
        return (
            f"Everything is stopped. The files remain in {run.home.folder}."
            if folder
            else "Everything is stopped and deleted."
        )
    crm, config = run.home.settings.crm, shlex.quote(str(run.home.config))
    pids = [child.pid for child in (*run.stack.children.values(), *run.more) if child.running]
    databases = f"$(head -qn1 {shlex.quote(str(run.home.folder))}/*/postmaster.pid)"  # a primary outlives its agent
    return "\n".join(
        [
            f"[bold]Everything keeps running[/] in {run.home.folder}:",
            f"  the CRM:                 {crm.public_url if crm else ''}",
            f"  a link to sign in:       threefold crm invite YOUR@ADDRESS --again --config {config}",
            f"  the status:              threefold status --config {config}",
            f"  switch again:            threefold failover --planned --config {config}",
            f"  stop everything:         kill {' '.join(map(str, pids))}; kill -INT {databases}",
        ]
    )


def incident_tables(outcome: IncidentOutcome) -> RenderableType:
    return Group(Text(), _review(outcome.review), Text(), _measured(outcome), Text())


def _review(review: Mapping[str, Any]) -> Table:
    rows = terminal_format.facts_table("The CRM's review")
    for each in review["times"].values():
        rows.add_row(each["label"].lower(), "not known" if each["seconds"] is None else duration(each["seconds"]))
    objectives = review["objectives"]
    met = {True: "met", False: "[red]missed[/]", None: "not known"}
    rows.add_row("RTO", f"{met[objectives['rto_met']]} (objective: {duration(objectives['rto_seconds'])})")
    rows.add_row("changes lost", escape(review["lost"]["text"]))
    rows.add_row("damage", escape(review["damage"]["text"]))
    return rows


def _measured(outcome: IncidentOutcome) -> Table:
    rows = terminal_format.facts_table("What the customers saw")
    if verdict := outcome.verdict:
        lost = f"[bold red]{len(verdict.lost)}[/]" if verdict.lost else "[bold green]0[/]"
        rows.add_row("questions", f"[bold]{verdict.promised:,}[/] confirmed, {lost} lost, {len(verdict.twice)} twice")
    for period, label in _PERIODS.items():
        waits = outcome.waits[period]
        rows.add_row(f"  {label}", f"median {waits.median_ms:.0f} ms, longest {waits.longest_ms:,.0f} ms")
    rows.add_row("their issues", f"requested {outcome.views:,} times, {outcome.failed_views} times without success")
    rows.add_row("calls", f"answered again after {duration(outcome.seconds['call_answered'])}")
    if told := outcome.outreach:
        rows.add_row("messages", f"{told.told} in {len(told.waves)} waves, {len(told.repeated)} twice")
        rows.add_row("  opted out", f"{told.opted_out} customers, {len(told.unwanted)} messages to them")
    return rows


def incident_closing_note(day: IncidentDay, *, keep: bool, folder: object) -> str:
    note = failover_closing_note(day.demo, keep=keep, folder=folder)
    if keep:
        note += f"\n  the plan, second site:   {day.pages.link}\nThe demo's mail server and telephone have stopped."
    if keep or folder:
        return f"{note}\nThe folder has plan.pdf, incident.pdf, and the drill's report in drills/."
    return f"{note}\nWith --dir DIR, the plan, the review and the drill's report are kept as PDF."
