"""Parses durations such as ``4 h``, ``1 d 12 h`` and ``90 min``. They are stored in minutes.

A day always has 24 hours, even if a clock counts office hours only: a working day is then ``8 h``. This module does no
input or output.
"""

from __future__ import annotations

import re
from fractions import Fraction
from typing import Final

_UNITS: Final = {
    name: minutes
    for minutes, names in {1: "m min minute", 60: "h hr hour", 1440: "d day", 10_080: "w week"}.items()
    for name in names.split()
}
_PART: Final = re.compile(r"(\d{1,6}(?:[.,]\d{1,2})?) ?([a-z]+|$)[ ,]*")
MAX_MINUTES: Final = 525_600  # a year: model/record_types.py


def minutes_of(text: str) -> int | None:
    """Parse a duration such as ``1.5 h`` or ``1h30``. Returns None for an invalid or unclear one.

    A number without a unit means minutes. It can stand alone or after hours: ``1 d 12`` is not clear.
    """
    left = " ".join(text.lower().split())
    total, at, before = Fraction(0), 0, 60
    while at < len(left):
        found = _PART.match(left, at)
        if found is None:
            return None
        name = found[2] if len(found[2]) < 3 else found[2].removesuffix("s")
        unit = _UNITS.get(name) if name or before != 60 else 1
        if unit is None:
            return None
        total += Fraction(found[1].replace(",", ".")) * unit
        at, before = found.end(), unit
    return int(total) if total.denominator == 1 and 0 < total <= MAX_MINUTES else None
