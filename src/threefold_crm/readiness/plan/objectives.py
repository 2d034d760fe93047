"""Reads and formats recovery objectives (RTO, RPO), which are stored in seconds. Pure."""

from __future__ import annotations

import re
from fractions import Fraction
from typing import Final

from threefold.kernel.output.words import exact_duration
from threefold.kernel.parsing.time_text import clean
from threefold_crm.model.errors import InvalidValue

MAX_SECONDS: Final = 365 * 86_400
_NAMES: Final = {
    1: "s sec secs second seconds",
    60: "m min mins minute minutes",
    3600: "h hr hrs hour hours",
    86_400: "d day days",
    604_800: "w week weeks",
}
_UNITS: Final = {name: seconds for seconds, names in _NAMES.items() for name in names.split()}
_ZERO: Final = frozenset({"0", "zero", "none", "no loss", "immediately", "at once"})
_PART: Final = re.compile(r"([0-9]{1,8}(?:[.,][0-9]{1,2})?) ?([a-z]+)\.?(?:,? and |[ ,]*)")
_HOURS_AND_MINUTES: Final = re.compile(r"([0-9]{1,3})(?: ?h ?([0-5][0-9])|:([0-5][0-9]) ?h)")
_INVALID: Final = "must be a duration with a unit, like 30 s, 15 min, 4 h or 2 d"


def read_seconds(text: str) -> int:
    """Parse a duration such as ``15 min``, ``1.5 hours``, ``1h30`` or ``0``. Raises InvalidValue."""
    plain = " ".join(clean(text[:100]).lower().split())
    if plain in _ZERO:
        return 0
    if found := _HOURS_AND_MINUTES.fullmatch(plain):
        return int(found[1]) * 3600 + int(found[2] or found[3]) * 60
    parts = _PART.findall(plain)
    if not parts or _PART.sub("", plain) or any(unit not in _UNITS for _, unit in parts):
        raise InvalidValue(_INVALID)
    seconds = round(sum(Fraction(number.replace(",", ".")) * _UNITS[unit] for number, unit in parts))
    if seconds > MAX_SECONDS:
        raise InvalidValue("must be at most one year")
    return seconds


def span(seconds: float | None) -> str:
    return "" if seconds is None else exact_duration(seconds)
