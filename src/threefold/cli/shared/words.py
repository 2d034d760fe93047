"""Formats moments and tables for the terminal. Pure."""

from __future__ import annotations

from rich import box
from rich.table import Table

from threefold.cli.shared.fitting_table import FittingTable
from threefold.kernel.output.words import moment

__all__ = ["facts_table", "moment", "table"]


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
