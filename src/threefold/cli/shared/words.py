"""Formats moments and tables for the terminal. Pure."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta

from rich import box
from rich.table import Table

from threefold.cli.shared.fitting_table import FittingTable


def moment(at: datetime) -> str:
    """In UTC, rounded up to the second, so that ``recover --to`` with a snapshot's time includes the snapshot."""
    return (at.astimezone(UTC) + timedelta(microseconds=999_999)).strftime("%Y-%m-%d %H:%M:%S UTC")


def table(*headers: str, title: str = "", spare: tuple[str, ...] = ()) -> Table:
    """A table in the common style, without line breaks in cells. ``spare``: columns that narrow terminals omit."""
    made = FittingTable(
        box=box.SIMPLE_HEAD, pad_edge=False, title=title or None, title_justify="left", title_style="bold"
    )
    made.spare = spare
    for header in headers:
        made.add_column(header, no_wrap=True)
    return made


def facts_table(title: str = "") -> Table:
    """A table of names and values, without a frame."""
    made = Table(box=None, show_header=False, pad_edge=False, title=title or None, title_justify="left")
    made.title_style = "bold"
    made.add_column(no_wrap=True, style="dim")
    made.add_column()
    return made
