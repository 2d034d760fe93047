"""Reads a moment in the past: a time ago, a time of day, or a date and time. Pure."""

from __future__ import annotations

import re
from datetime import UTC, datetime, timedelta, tzinfo
from typing import Final

from threefold.kernel.errors import BadInput
from threefold.kernel.parsing import time_text

_UNITS: Final = {
    "seconds": "s|secs?|seconds?",
    "minutes": "m|mins?|minutes?",
    "hours": "h|hrs?|hours?",
    "days": "d|days?",
    "weeks": "w|weeks?",
}
_ANY_UNIT: Final = "|".join(f"(?P<{unit}>{forms})" for unit, forms in _UNITS.items())
_SPAN: Final = re.compile(rf"(?P<count>\d{{1,4}}(?:[.,]\d{{1,2}})?|an? ) ?(?:{_ANY_UNIT})(?![a-z]) ?")
_DAY: Final = timedelta(days=1)
_HINT: Final = f'write it like 10m, "2 hours ago", 14:05, "yesterday 17:00" or {time_text.EXAMPLE}'


def parse_moment(text: str, now: datetime, zone: tzinfo | None = None) -> datetime:
    """Read a moment that a user has typed, such as "10m", "14:05" or "yesterday 17:00", and return it in UTC.

    ``zone`` applies to a time without a zone. If it is None, a date and time needs its own zone, and a time of day is
    in UTC. Raises BadInput.
    """
    try:
        return _parse(text, now, zone).astimezone(UTC)
    except OverflowError:
        raise BadInput(f"not a time: {text!r}", hint=_HINT) from None


def _parse(text: str, now: datetime, zone: tzinfo | None) -> datetime:
    """Try each accepted form of a typed moment in turn. A time of day alone means its last occurrence."""
    plain = time_text.clean(text)
    word, _, rest = plain.partition(" ")
    if plain.lower() in {"now", "yesterday"}:
        return now if plain.lower() == "now" else now - _DAY
    if (ago := _time_ago(plain.lower())) is not None:
        return now - ago
    local = now.astimezone(zone or UTC)
    if word.lower() in {"today", "yesterday"}:
        day = local if word.lower() == "today" else local - _DAY
        return time_text.read_moment(f"{day:%Y-%m-%d} {rest}", default_zone=local.tzinfo)
    if time_text.parse_written_time(plain) or time_text.parse_written_time(f"{plain} 00:00"):
        return time_text.read_moment(text, default_zone=zone)
    if upcoming := time_text.read_time_of_day(plain, local):
        return upcoming - _DAY
    raise BadInput(f"not a time: {text!r}", hint=_HINT)


def _time_ago(text: str) -> timedelta | None:
    """Read a time span such as "10m" or "2 hours ago". Returns None if the text is not one."""
    text = text.removeprefix("-").removesuffix("ago")
    spans = list(_SPAN.finditer(text))
    if not 0 < len(spans) <= len(_UNITS) or _SPAN.sub("", text):
        return None
    total = timedelta()
    for span in spans:
        count = 1 if span["count"].startswith("a") else float(span["count"].replace(",", "."))
        total += timedelta(**{str(span.lastgroup): count})
    return total
