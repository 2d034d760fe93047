"""Decides what the desk's public page says about the company's service.

Of an incident, only its times and its public text are read. So the page cannot show a title, a note or an exercise.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta, tzinfo
from typing import Final
from zoneinfo import ZoneInfo

from threefold.kernel.clock import Clock
from threefold.kernel.errors import Unavailable
from threefold_crm.model.customer_words import CustomerWords
from threefold_crm.request_context import Row
from threefold_crm.sql.crm_database import Database

_READ_TIMEOUT_S: Final = 3.0
_SETTINGS: Final = "SELECT coalesce(customer_words, '{}') AS customer_words, zone FROM crm.settings, crm.office"
_SHOWN_AS_OVER: Final = timedelta(days=1)
_EARLY_UPDATE: Final = timedelta(minutes=30)  # a text from this long before the promised time is that update
# An attack or damaged data can have begun long before customers noticed anything, so that time is not published.
_INCIDENTS: Final = """
    SELECT state = 'open' AS is_open, coalesce(restored_at, resolved_at) AS ended_at, next_update_at, public_text,
           public_at, CASE WHEN scenario NOT IN ('attack', 'data-damaged') THEN began_at END AS began_at
    FROM crm.incidents WHERE NOT exercise AND duplicate_of IS NULL ORDER BY is_open DESC, ended_at DESC LIMIT 20"""


@dataclass(frozen=True, slots=True, kw_only=True)
class PublicStatus:
    """What customers read.

    ``state`` is well, silent, open, restored or resolved, and names its texts in `CustomerWords`. It has held
    ``since`` that time. ``messages`` are the public texts with their times, the newest first.
    """

    state: str
    since: datetime | None
    messages: Sequence[tuple[datetime, str]]
    next_update: datetime | None
    is_overdue: bool
    takes_reports: bool


def status_of(incidents: Sequence[Row], silent_since: datetime | None, now: datetime) -> PublicStatus:
    """Combine the newest incidents with the time since which the site does not answer."""
    opened = [each for each in incidents if each["is_open"]]
    ongoing = [each for each in opened if each["ended_at"] is None]
    ended_at = max((each["ended_at"] for each in opened or incidents if each["ended_at"]), default=None)
    just_ended = [each for each in incidents if each["ended_at"] and now - each["ended_at"] < _SHOWN_AS_OVER]

    since: datetime | None
    if ongoing:
        state, since = "open", min((each["began_at"] for each in ongoing if each["began_at"]), default=None)
    elif silent_since and not (ended_at and ended_at > silent_since):  # an employee's later word counts more
        state, since = "silent", silent_since
    elif opened or just_ended:
        state, since = "restored" if opened else "resolved", ended_at
    else:
        state, since = "well", None

    published = [each for each in (just_ended if state == "resolved" else opened) if each["public_text"]]
    # After the end, an earlier text about the disruption would only confuse.
    current = [each for each in published if each["is_open"] or each["public_at"] >= each["ended_at"]]
    next_update = min((each["next_update_at"] for each in opened if _owes_update(each, now)), default=None)
    return PublicStatus(
        state=state,
        since=since,
        messages=sorted(((each["public_at"], each["public_text"]) for each in current), reverse=True),
        next_update=next_update,
        is_overdue=next_update is not None and next_update < now,
        takes_reports=bool(opened) or state == "silent",
    )


def _owes_update(incident: Row, now: datetime) -> bool:
    """Return whether a promised update is still to come. A text at that time keeps it, as does the return."""
    promised = incident["next_update_at"]
    if promised is None:
        return False
    is_kept = incident["ended_at"] or (incident["public_at"] and incident["public_at"] >= promised - _EARLY_UPDATE)
    return bool(promised > now or not is_kept)


class PublicFacts:
    """What the public pages need of the database, as it was last read. So they also work while that is away.

    ``zone`` is the time zone of the office.
    """

    def __init__(self, database: Database, clock: Clock) -> None:
        self.words = CustomerWords()
        self.zone: tzinfo = UTC
        self.incidents: Sequence[Row] = ()
        self._database = database
        self._clock = clock
        self._began_at = float("-inf")
        self._reading = asyncio.Lock()

    async def refresh(self) -> None:
        """Read the facts again if the database answers. Any number of visitors take only one connection."""
        asked_at = self._clock.monotonic()
        with suppress(Unavailable, TimeoutError):
            async with asyncio.timeout(_READ_TIMEOUT_S), self._reading:
                if self._began_at <= asked_at:  # otherwise another visitor's read is new enough
                    self._began_at = self._clock.monotonic()
                    await self._read()

    async def _read(self) -> None:
        async with self._database.read() as connection:
            (settings,) = await (await connection.execute(_SETTINGS)).fetchall()
            self.incidents = await (await connection.execute(_INCIDENTS)).fetchall()
        self.words = CustomerWords(settings["customer_words"])
        self.zone = ZoneInfo(settings["zone"])
