"""Progress of long work: a bar on stderr, or JSON lines on stdout.

Each step has its own bar. The bar of a finished step stays on the screen as one line. A step writes at most two JSON
lines a second, and one at its end.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

from rich.console import Console
from rich.progress import (
    BarColumn,
    DownloadColumn,
    MofNCompleteColumn,
    ProgressColumn,
    SpinnerColumn,
    Task,
    TaskID,
    TextColumn,
    TimeElapsedColumn,
    TransferSpeedColumn,
)
from rich.progress import Progress as Bars
from rich.text import Text

from threefold.cli.shared.invocation import for_shell
from threefold.cli.shared.wrapping import wrap
from threefold.kernel.clock import Clock, SystemClock
from threefold.kernel.output.notes import kind_fields

_LINES_EVERY_S = 0.5


class _Speed(TransferSpeedColumn):
    """Shows the speed once it is known. A short step ends before that."""

    def render(self, task: Task) -> Text:
        return super().render(task) if task.finished_speed or task.speed else Text()


class BarProgress:
    """Shows one bar for each step, on a terminal."""

    def __init__(self, console: Console, is_news: Callable[[str], bool] = bool) -> None:
        self._is_news = is_news
        self._console = console
        self._bars: Bars | None = None
        self._task: TaskID | None = None

    def step(self, name: str, text: str, *, total: int | None = None, unit: str = "bytes") -> None:
        del name
        self.close()
        columns: list[ProgressColumn] = [SpinnerColumn(finished_text="[green]✓[/]"), TextColumn("{task.description}")]
        if total is not None:
            columns += [BarColumn(bar_width=16)]
            columns += [DownloadColumn(), _Speed()] if unit == "bytes" else [MofNCompleteColumn()]
        columns += [TimeElapsedColumn()]
        self._bars = Bars(*columns, console=self._console)
        self._bars.start()
        self._task = self._bars.add_task(text, total=total)

    def advance(self, amount: int) -> None:
        if self._bars is not None and self._task is not None:
            self._bars.advance(self._task, amount)

    def note(self, text: str) -> None:
        if self._is_news(text):
            self._console.print(wrap(f"  {for_shell(text)}", self._console.width), markup=False, soft_wrap=True)

    def close(self, *, failed: bool = False) -> None:
        """Complete the bar of the current step or mark it as failed, and leave its line on the screen."""
        if self._bars is None or self._task is None:
            return
        task = self._bars.tasks[0]
        if failed:
            self._bars.columns = (TextColumn("[red]✗[/]"), *self._bars.columns[1:])
        else:
            # A step can need less than its total, as the fetch of the log up to a target time does.
            done = task.completed or task.total or 1
            self._bars.update(self._task, total=done, completed=done)
        self._bars.stop()
        self._bars = None


class JsonProgress:
    """Writes JSON lines of type ``progress`` and ``note``."""

    def __init__(self, line: Callable[[str, Mapping[str, Any]], None], clock: Clock | None = None) -> None:
        self._line = line
        self._clock = clock or SystemClock()
        self._facts: dict[str, Any] = {}
        self._last = 0.0

    def step(self, name: str, text: str, *, total: int | None = None, unit: str = "bytes") -> None:
        self._facts = {"step": name, "text": text, "done": 0, "total": total, "unit": unit}
        self._print()

    def advance(self, amount: int) -> None:
        self._facts["done"] = self._facts.get("done", 0) + amount
        finished = self._facts.get("total") == self._facts["done"]
        if finished or self._clock.monotonic() - self._last >= _LINES_EVERY_S:
            self._print()

    def note(self, text: str) -> None:
        self._line("note", {"text": text, **kind_fields(text)})

    def _print(self) -> None:
        self._last = self._clock.monotonic()
        self._line("progress", self._facts)
