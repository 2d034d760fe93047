"""The timings of the scenarios, which conftest.py prints at the end."""

from __future__ import annotations

from collections.abc import Mapping

_lines: list[str] = []


def add_timings(name: str, verdicts: Mapping[str, float], figures: Mapping[str, float]) -> None:
    """Adds a line. All values are seconds since the fault, those of the steps of a switch since its order."""
    text = ", ".join(f"{kind} {at:.1f}" for kind, at in verdicts.items())
    _lines.append(f"{name}: {', '.join(f'{what} {value:.1f} s' for what, value in figures.items())}; verdicts: {text}")


def take_lines() -> list[str]:
    """Returns the lines that were added since the last call."""
    taken, _lines[:] = list(_lines), []
    return taken
