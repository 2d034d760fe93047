"""A table that fits narrow terminals, because it hides the least important columns."""

from __future__ import annotations

from copy import copy
from typing import Final

from rich.console import Console, ConsoleOptions, RenderResult
from rich.measure import Measurement
from rich.table import Table

_ANY_WIDTH: Final = 10_000


class FittingTable(Table):
    """A table that leaves out some columns if the terminal is too narrow.

    ``spare`` holds the headers of these columns. A caption names them.
    """

    spare: tuple[str, ...] = ()

    def __rich_console__(self, console: Console, options: ConsoleOptions) -> RenderResult:
        width = Measurement.get(console, options.update(max_width=_ANY_WIDTH), self).maximum
        shown = self._without_spare() if self.spare and width > options.max_width else self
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
