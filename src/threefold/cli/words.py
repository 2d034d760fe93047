"""Formats sizes, durations, times and tables for the terminal. Pure."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta

from rich import box
from rich.table import Table

from threefold.cli.fitting_table import FittingTable
from threefold.kernel import size_text

size = size_text.size


def span(seconds: float) -> str:
    """``0.4 s``, ``12 s``, ``3 min 20 s``, ``5 h 10 min``, ``3 d 4 h``."""
    if seconds < 10:
        return f"{seconds:.1f} s"
    whole = round(seconds)
    for unit, name, below, rest in ((86400, "d", 3600, "h"), (3600, "h", 60, "min"), (60, "min", 1, "s")):
        if whole >= unit:
            return f"{whole // unit} {name} {whole % unit // below} {rest}"
    return f"{whole} s"


def moment(at: datetime) -> str:
    """In UTC, rounded up to the second, so that ``recover --to`` with a snapshot's time includes the snapshot."""
    return (at.astimezone(UTC) + timedelta(microseconds=999_999)).strftime("%Y-%m-%d %H:%M:%S UTC")


def count(number: int, what: str) -> str:
    """``1 change``, ``12 345 changes``."""
    return f"{number:,}".replace(",", " ") + f" {what}{'' if number == 1 else 's'}"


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
