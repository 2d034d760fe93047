"""Reads a duration from a setting or an option. Pure."""

from __future__ import annotations

import re
from datetime import timedelta
from typing import Final

from threefold.kernel.parsing.text_file import plain_blanks

# A comma before three digits is refused: 1,000 may be one or a thousand.
_DURATION_PART = re.compile(r"(\d+(?:\.\d+|,\d{1,2})?)\s*([A-Za-z]+)\s*")
_UNIT_NAMES: Final = {
    0.001: "ms msec millisecond milliseconds",
    1.0: "s sec secs second seconds",
    60.0: "m min mins minute minutes",
    3600.0: "h hr hrs hour hours",
    86400.0: "d day days",
    604800.0: "w week weeks",
}
_UNITS: Final = {name: seconds for seconds, names in _UNIT_NAMES.items() for name in names.split()}
LONGEST: Final = timedelta(days=36500)  # keeps every date that is computed from a duration within datetime's range


def duration(text: object) -> timedelta:
    """Parse a duration that a user wrote, such as ``250ms``, ``1s``, ``5m``, ``1h30m`` or ``7 days``.

    Anything longer than `LONGEST` is shortened to that. Raises ValueError for an invalid or ambiguous text.
    """
    if isinstance(text, timedelta):
        return min(text, LONGEST)
    plain = plain_blanks(str(text)).strip()
    if plain == "0":
        return timedelta(0)
    parts = _DURATION_PART.findall(plain)
    if not parts or _DURATION_PART.sub("", plain) or any(unit.lower() not in _UNITS for _, unit in parts):
        raise ValueError(
            f"not a duration: {text!r}; write a number and a unit, such as 250ms, 1s, 5m, 24h or 7d, "
            f"up to {LONGEST.days}d"
        )
    if any(unit == "M" for _, unit in parts):
        raise ValueError(f"the M in {text!r} is ambiguous; write m for minutes, or a month as 31d")
    seconds = sum(float(number.replace(",", ".")) * _UNITS[unit.lower()] for number, unit in parts)
    return timedelta(seconds=min(seconds, LONGEST.total_seconds()))
