"""When and where the texts of a form were typed, so that "tomorrow" means the day after the user typed it.

typed.js adds the fields `typed_zone` and `typed_at` to every form with a date. They travel with the form, also through
the outbox and through a deferred request. This module does no input or output.
"""

from __future__ import annotations

from collections.abc import Mapping
from datetime import UTC, datetime
from typing import Final
from zoneinfo import ZoneInfo, ZoneInfoNotFoundError

from threefold.kernel.errors import BadInput
from threefold.kernel.parsing.time_text import read_moment
from threefold_crm.model.validation import Writing

FIELDS: Final = ("typed_zone", "typed_at")


def writing_of(texts: Mapping[str, str], *, past: bool = False) -> Writing:
    """Read from a form when and in which time zone it was typed, so that its dates can be interpreted.

    Without a valid zone and time, only dates with a year and times with a zone can be read.
    """
    try:
        name = texts.get("typed_zone", "")
        at = read_moment(texts.get("typed_at", "")[:40])
        now: datetime | None = at.astimezone(UTC if name == "UTC" else ZoneInfo(name[:64]))
    except (BadInput, ZoneInfoNotFoundError, ValueError, OSError, OverflowError):
        now = None
    return Writing(now=now if now and 2000 <= now.year <= 3000 else None, past=past)
