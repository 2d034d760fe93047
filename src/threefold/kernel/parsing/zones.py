"""Resolves the zone after a time: an offset, a name such as Europe/Berlin, or an abbreviation such as CET. Pure.

An abbreviation is accepted only if it has a single offset at that time in the time zone database. For example, CST is
used in Chicago, Havana and Shanghai, and EST in July may mean the local time in New York.
"""

from __future__ import annotations

import re
from datetime import UTC, datetime, timedelta, timezone, tzinfo
from typing import Final
from zoneinfo import ZoneInfo, available_timezones

from threefold.kernel.errors import BadInput

_OFFSET = re.compile(r"(?:utc|gmt)? ?([+-])(\d{1,2})(?::?([0-5]\d))?(?::?([0-5]\d))?", re.ASCII | re.IGNORECASE)
# JavaScript and java.time repeat the zone by its name: GMT+0100 (Central European Standard Time), +01:00[Europe/Berlin]
_REPEATED = re.compile(r"(?<=\S) ?(?:\([^()]*\)|\[[^\[\]]*\])$")
# Go repeats it by its abbreviation: +0100 CET
_WITH_ABBREVIATION = re.compile(r"([+-]\d\d:?\d\d) [A-Z]{3,5}")
_GERMAN: Final = {"mez": "CET", "mesz": "CEST"}
_MAX_HOURS: Final = 15


def resolve_zone(text: str, wall: datetime) -> tzinfo:
    """Resolve a zone as a user wrote it into the fixed offset that it has at the local time ``wall``.

    Raises BadInput if the zone is unknown, or ambiguous at that time.
    """
    name = _REPEATED.sub("", text.strip()).strip("()")
    name = repeated[1] if (repeated := _WITH_ABBREVIATION.fullmatch(name)) else _GERMAN.get(name.casefold(), name)
    if name.casefold() in {"z", "utc", "gmt", "zulu"}:
        return UTC
    if offset := _OFFSET.fullmatch(name):
        sign, hours, minutes, seconds = offset.groups(default="0")
        length = timedelta(hours=int(hours), minutes=int(minutes), seconds=int(seconds))
        if int(hours) <= _MAX_HOURS:
            return timezone(-length if sign == "-" else length)
    offsets = sorted(_offsets(name, wall))
    if len(offsets) == 1:
        return timezone(offsets[0])
    iso = wall.isoformat()
    if not offsets:
        raise BadInput(f"unknown time zone: {text!r}", hint=f"write the offset: {iso}Z for UTC, or {iso}+01:00")
    raise BadInput(f"{iso} {text} is ambiguous", hint=_offset_hint(wall, offsets))


def check_not_repeated(local: datetime) -> None:
    """Raise BadInput if a change of the clocks makes this local time ambiguous, as when they are set back."""
    offsets = sorted({local.replace(fold=fold).utcoffset() or timedelta() for fold in (0, 1)})
    if len(offsets) > 1:
        wall = local.replace(tzinfo=None)
        raise BadInput(f"{wall.isoformat()} is ambiguous: the clocks change then", hint=_offset_hint(wall, offsets))


def _offset_hint(wall: datetime, offsets: list[timedelta]) -> str:
    """Build the hint for an ambiguous local time, which shows the time with each possible offset."""
    return "write the offset: " + " or ".join(wall.replace(tzinfo=timezone(each)).isoformat() for each in offsets)


def _offsets(name: str, wall: datetime) -> set[timedelta]:
    """Return all UTC offsets that a zone's name or abbreviation can mean at the local time ``wall``."""
    names = {each.casefold(): each for each in available_timezones()}
    if "/" in name:
        known = names.get(name.replace(" ", "_").casefold())
        return _local(ZoneInfo(known), wall) if known else set()
    found: set[timedelta] = set()
    for key in names.values():
        found |= _of_abbreviation(ZoneInfo(key), name.upper(), wall)
    return found


def _local(zone: ZoneInfo, wall: datetime) -> set[timedelta]:
    """Return the UTC offsets of a zone at a local time: two if a clock change repeats or skips that time."""
    return {wall.replace(tzinfo=zone, fold=fold).utcoffset() or timedelta() for fold in (0, 1)}


def _of_abbreviation(zone: ZoneInfo, name: str, wall: datetime) -> set[timedelta]:
    """Return the UTC offsets that the abbreviation ``name`` can mean in one zone at the local time ``wall``.

    If the zone uses it only in another season, as with EST in July, the zone's present offset is possible too.
    """

    def offset(at: datetime) -> set[timedelta]:
        """Return the zone's offset at ``at`` as a set, which is empty unless the abbreviation applies then."""
        local = at.replace(tzinfo=zone, fold=at.fold)
        return {local.utcoffset() or timedelta()} if (local.tzname() or "").upper() == name else set()

    now = offset(wall) | offset(wall.replace(fold=1))
    if now:
        return now
    # The abbreviation is used there at another time of the year, so the user may mean the local time.
    other = offset(wall.replace(month=1, day=1)) | offset(wall.replace(month=7, day=1))
    return other | _local(zone, wall) if other else set()
