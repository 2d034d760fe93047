"""Writes the tables of the generated reference."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

_UNITS: Final = (("d", 86400), ("h", 3600), ("m", 60))


def table(titles: tuple[str, ...], rows: Iterable[tuple[str, ...]]) -> str:
    """Return a Markdown table. The cells are Markdown already."""
    lines = [titles, ("---",) * len(titles), *rows]
    return "\n".join("| " + " | ".join(cell.replace("|", "\\|") for cell in line) + " |" for line in lines)


def duration(seconds: float) -> str:
    """Write a duration as the settings accept it, in the largest unit that divides it: "90m" for 5400."""
    for unit, length in _UNITS:
        if seconds and seconds % length == 0:
            return f"{seconds / length:g}{unit}"
    return f"{seconds:g}s"
