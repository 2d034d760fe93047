"""Shows a drill to a person in at most 20 lines of 80 columns: its progress, its verdict, its time and what to do.

The report has everything that is left out here, except the names of files.
"""

from __future__ import annotations

import sys
from collections.abc import Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from datetime import datetime
from typing import Final

from rich.progress import Progress as Bars
from rich.progress import SpinnerColumn, TaskProgressColumn, TextColumn, TimeElapsedColumn

from threefold.cli.shared.output import Output, for_user
from threefold.cli.shared.terminal import Terminal
from threefold.cli.shared.wrapping import wrap
from threefold.features.drill import result_words
from threefold.features.drill.drill_result import DrillResult
from threefold.kernel.output.progress import NoProgress, Progress
from threefold.kernel.output.words import duration, plural

MAX_LINES: Final = 20
_WIDTH: Final = 80
_CUT: Final = " ..."


class _ProgressLine(NoProgress):
    """Shows the current step in one line of a terminal. Notes are left to the report."""

    def __init__(self, bars: Bars) -> None:
        self._bars = bars
        self._task = bars.add_task("starting the drill", total=None)

    def step(self, name: str, text: str, *, total: int | None = None, unit: str = "bytes") -> None:
        del name, unit
        self._bars.remove_task(self._task)
        self._task = self._bars.add_task(text, total=total)

    def advance(self, amount: int) -> None:
        self._bars.advance(self._task, amount)

    @contextmanager
    def hidden(self) -> Iterator[None]:
        self._bars.stop()
        yield
        self._bars.start()


def hidden(progress: Progress) -> AbstractContextManager[None]:
    """Take the line of `progress_line` off the terminal for a block that prints a message."""
    return progress.hidden() if isinstance(progress, _ProgressLine) else nullcontext()


@contextmanager
def progress_line(output: Output) -> Iterator[Progress]:
    """Yield a progress that leaves no line behind. Without a terminal, it shows nothing."""
    if output.quiet or not sys.stderr.isatty():
        yield NoProgress()
        return
    columns = SpinnerColumn(), TextColumn("{task.description}", markup=False), TaskProgressColumn(), TimeElapsedColumn()
    with Bars(*columns, console=Terminal(stderr=True), transient=True) as bars:
        yield _ProgressLine(bars)


def height(*texts: str) -> int:
    """Count the lines that these texts take at 80 columns, in which a long path takes several."""
    lines = (line for text in texts for line in wrap(for_user(text), _WIDTH).split("\n"))
    return sum(max(-(-len(line) // _WIDTH), 1) for line in lines)


def shortened(text: str, lines: int, label: str = "") -> str:
    """Leave out the last words of a text, so that it fits into ``lines`` after its ``label``."""
    if height(label + text) <= lines:
        return text
    text = text[: lines * _WIDTH]
    while text and height(label + text + _CUT) > lines:
        text = text.rpartition(" ")[0] or text[:-1]
    return text + _CUT


def took(result: DrillResult) -> str:
    """Return the duration of the whole drill."""
    began, ended = map(datetime.fromisoformat, (result.began_at, result.ended_at))
    return duration(max((ended - began).total_seconds(), sum(each.seconds for each in result.steps)))


def passed_lines(result: DrillResult, room: int) -> list[str]:
    """Return the measured times, the files and as many of the deviations as fit into ``room`` lines."""
    lines = [f"{title}: {text}" for title, text in result_words.objective_rows(result)]
    if sets := result.files.sets:
        rows = sum(each.references or 0 for each in sets)
        compared = f"; {plural(rows, 'row')} compared with them" if rows else ""
        lines.append(f"Files: {sum(each.files for each in sets):,} recovered{compared}")
    if not result.deviations:
        return lines
    first = result.deviations[0]
    lines.append(shortened(f"To do by {first.due}, for {first.owner}:", 1))
    for number, each in enumerate(result.deviations):
        item, left = "- " + shortened(each.text, 3, "- "), len(result.deviations) - number
        if height(*lines, item) + (left > 1) > room:
            return [*lines, f"- {left} more in the report"]
        lines.append(item)
    return lines


def failure_texts(reason: str, examples: Sequence[str], hint: str, room: int) -> tuple[str, str]:
    """Return the message and the hint of a drill that has not passed, shortened to ``room`` lines together."""
    hint = shortened(hint, max(room - 4, 1), "hint: ")
    room = max(room - height(f"hint: {hint}"), 2)
    if examples:  # the report does not name them
        reason = f"{shortened(reason, room - 1, 'error: ')}; for example {', '.join(examples)}"
    return shortened(reason, room, "error: "), hint
