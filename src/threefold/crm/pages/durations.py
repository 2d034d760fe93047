"""Formats and parses durations such as ``4 h``, ``1 d 12 h`` and ``90 min``. They are stored in minutes.

A day always has 24 hours, even if a clock counts office hours only: a working day is then ``8 h``. This module does no
input or output.
"""

from __future__ import annotations

import re
from typing import Final

_MINUTES: Final = {"d": 1440, "h": 60, "min": 1}
_NAMES: Final = {"": "min", "m": "min", "min": "min", "minute": "min", "h": "h", "hour": "h", "d": "d", "day": "d"}
_PART: Final = re.compile(r"(\d{1,6})\s*([a-z]*)[\s,]*")
MAX_MINUTES: Final = 525_600  # a year: crm/model/record_types.py


def span(minutes: int) -> str:
    """Format as ``1 d 4 h 30 min``. Parts that are zero are left out."""
    parts = []
    for name, size in _MINUTES.items():
        number, minutes = divmod(minutes, size)
        if number:
            parts.append(f"{number} {name}")
    return " ".join(parts) or "0 min"


def minutes_of(text: str) -> int | None:
    """Parse a duration. A number without a unit means minutes. Returns None for an invalid duration."""
    left = text.strip().lower()
    total, at = 0, 0
    while at < len(left):
        found = _PART.match(left, at)
        unit = _NAMES.get(found[2].removesuffix("s") if len(found[2]) > 1 else found[2]) if found else None
        if found is None or unit is None:
            return None
        total += int(found[1]) * _MINUTES[unit]
        at = found.end()
    return total if 0 < total <= MAX_MINUTES else None
