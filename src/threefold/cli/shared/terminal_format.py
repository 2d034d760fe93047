"""Formats moments and tables for the terminal. Pure.

A table fits narrow terminals, because it hides the least important columns, and never cuts a word.
"""

from __future__ import annotations

from copy import copy
from dataclasses import replace
from typing import Final

from rich import box
from rich.console import Console, ConsoleOptions, RenderableType, RenderResult
from rich.measure import Measurement
from rich.table import Table

from threefold.kernel.output.words import moment

_ANY_WIDTH: Final = 10_000

__all__ = ["facts_table", "moment", "table"]


class FittingTable(Table):
    """A table that leaves out some columns if the terminal is too narrow.

    ``spare`` holds the headers of these columns. A caption names them.
    """

    spare: tuple[str, ...] = ()

    def __rich_console__(self, console: Console, options: ConsoleOptions) -> RenderResult:
        shown: Table = self
        if self.spare and _measure(console, shown).maximum > options.max_width:
            shown = self._without_spare()
        if (excess := _measure(console, shown).maximum - options.max_width) > 0:
            shown = _narrowed(console, shown, excess)
            options = options.update(width=_ANY_WIDTH)  # Rich would cut the words that still do not fit
        yield from Table.__rich_console__(shown, console, options)

    def _without_spare(self) -> Table:
        kept = [column for column in self.columns if column.header not in self.spare]
        narrow = copy(self)
        narrow.columns, narrow.rows = [], []
        for column in kept:
            narrow.add_column(column.header, no_wrap=column.no_wrap, justify=column.justify)
        for cells in zip(*(column.cells for column in kept), strict=True):
            narrow.add_row(*cells)
        narrow.caption = f"a wider terminal also shows: {', '.join(self.spare)}"
        narrow.caption_justify = "left"
        return narrow


def _narrowed(console: Console, table: Table, excess: int) -> Table:
    """Take up to ``excess`` characters from the widest columns. Each stays as wide as its longest word."""
    cells = [[_measure(console, cell) for cell in (column.header, *column.cells)] for column in table.columns]
    widths = [max(cell.maximum for cell in column) for column in cells]
    longest_words = [max(cell.minimum for cell in column) for column in cells]
    for _ in range(excess):
        if reducible := [index for index, width in enumerate(widths) if width > longest_words[index]]:
            widths[max(reducible, key=widths.__getitem__)] -= 1
    narrow = copy(table)
    narrow.columns = [
        replace(column, width=width, no_wrap=False) for column, width in zip(table.columns, widths, strict=True)
    ]
    return narrow


def _measure(console: Console, part: RenderableType) -> Measurement:
    return Measurement.get(console, console.options.update(width=_ANY_WIDTH), part)


def table(*headers: str, title: str = "", spare: tuple[str, ...] = ()) -> Table:
    """A table in the common style. ``spare``: columns that narrow terminals omit."""
    made = FittingTable(
        box=box.SIMPLE_HEAD, pad_edge=False, title=title or None, title_justify="left", title_style="bold"
    )
    made.spare = spare
    for header in headers:
        made.add_column(header, no_wrap=True)
    return made


def facts_table(title: str = "") -> Table:
    """A table of names and values, without a frame."""
    made = FittingTable(box=None, show_header=False, pad_edge=False, title=title or None, title_justify="left")
    made.title_style = "bold"
    made.add_column(no_wrap=True, style="dim")
    made.add_column()
    return made
