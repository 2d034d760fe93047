"""Template filters that format values: money, times, names and states.

Times are formatted in UTC; times.js converts them to the reader's time zone. Pure.
"""

from __future__ import annotations

import zlib
from datetime import UTC, date, datetime
from typing import Any, Final

from threefold.kernel.output.words import size
from threefold_crm.model.phone_numbers import dialled, is_one_number
from threefold_crm.model.record_types import PRIORITIES
from threefold_crm.model.written_numbers import money

_TONES: Final = {
    "new": "blue",
    "open": "violet",
    "assigned": "violet",
    "in progress": "violet",
    "waiting": "amber",
    "answered": "green",
    "done": "green",
    "won": "green",
    "closed": "grey",
    "cancelled": "grey",
    "lost": "grey",
    "lead": "blue",
    "qualified": "blue",
    "proposal": "violet",
    "negotiation": "amber",
    "urgent": "red",
    "revoked": "red",
}
_COLOURS: Final = ("blue", "violet", "amber", "green", "red", "accent", "grey")


def amount(cents: int | None) -> str:
    """The text of an amount in a form field: ``1299.99``."""
    if cents is None:
        return ""
    sign = "-" if cents < 0 else ""
    return f"{sign}{abs(cents) // 100}.{abs(cents) % 100:02d}"


def capped(count: int, limit: int) -> str:
    """The text of a count that stops at ``limit``: ``99+`` for 100 of 100."""
    return str(count) if count < limit else f"{limit - 1}+"


def instant(at: datetime | date | str | None) -> str:
    """ISO 8601 in UTC, for attributes that scripts read."""
    if at is None:
        return ""
    if isinstance(at, datetime):
        return at.astimezone(UTC).isoformat(timespec="seconds").replace("+00:00", "Z")
    return str(at)


def plain_time(at: datetime | date | None) -> str:
    """The readable text in UTC, for browsers without scripts."""
    if at is None:
        return ""
    if isinstance(at, datetime):
        return f"{at.astimezone(UTC):%-d %b %Y, %H:%M} UTC"
    return f"{at:%-d %b %Y}"


def tone(value: str | None) -> str:
    """The name of the colour for a state."""
    return _TONES.get(str(value or "").lower(), "grey")


def priority(number: int | None) -> str:
    return PRIORITIES.get(number or 3, "normal").capitalize()


def initials(name: str | None) -> str:
    words = [word for word in str(name or "?").split() if word[0].isalnum()] or ["?"]
    return (words[0][0] + (words[-1][0] if len(words) > 1 else "")).upper()


def colour_of(name: str | None) -> str:
    """The colour of a name. It is the same on every page."""
    return _COLOURS[zlib.crc32(str(name or "").encode()) % len(_COLOURS)]


FILTERS: Final[dict[str, Any]] = {
    "money": money,
    "instant": instant,
    "plain_time": plain_time,
    "tone": tone,
    "priority": priority,
    "dialled": dialled,
    "is_one_number": is_one_number,
    "initials": initials,
    "colour_of": colour_of,
    "bytes_size": size,
}
