"""Parses a point in time that a user typed or pasted. Pure; all commands and pages use this module.

Accepted are all common forms that have exactly one meaning: ISO 8601 with and without separators, what PostgreSQL,
psql, date(1), JavaScript and our own commands print, month names in English and German, AM and PM. A form with two
meanings (03/04/2026) and a time without a zone are refused, with examples of how to write them.
`datetime.fromisoformat` is not used: it reads 20261218113000Z as 13:00 and 10.15 as 10:00.

The zone after a time is an offset, a name such as Europe/Berlin, or an abbreviation such as CET. An abbreviation is
accepted only if it has a single offset at that time in the time zone database. For example, CST is used in Chicago,
Havana and Shanghai, and EST in July may mean the local time in New York.
"""

from __future__ import annotations

import re
import unicodedata
from dataclasses import dataclass
from datetime import UTC, date, datetime, time, timedelta, timezone, tzinfo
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


EXAMPLE: Final = "2026-11-22T10:15:00Z"
_MONTH_NAMES: Final = (
    "january february march april may june july august september october november december",
    "januar februar märz april mai juni juli august september oktober november dezember",
)
# Each name, and its abbreviations of three or more letters.
_MONTHS: Final = {
    name[:length]: number
    for names in _MONTH_NAMES
    for number, name in enumerate(names.split(), start=1)
    for length in range(3, len(name) + 1)
}
_MONTH: Final = rf"(?P<month>{'|'.join(_MONTHS)})(?![a-z])"
_WEEKDAYS: Final = ("Monday", "Tuesday", "Wednesday", "Thursday", "Friday", "Saturday", "Sunday")
_DAY: Final = r"(?P<day>\d{1,2})(?:st|nd|rd|th|\.)?"
_FLAGS: Final = re.ASCII | re.IGNORECASE
_WEEKDAY = re.compile(r"(mon|tue|wed|thu|fri|sat|sun)[a-z]*\.?,? ?(?=[a-z\d])", _FLAGS)
_DATES = tuple(
    re.compile(form, _FLAGS)
    for form in (
        r"(?P<year>\d{4})(?P<mark>[-/.])(?P<month>\d{1,2})(?P=mark)(?P<day>\d{1,2})(?!\d)",
        r"(?P<year>\d{4})(?P<month>\d\d)(?P<day>\d\d)",
        r"(?P<first>\d{1,2})(?P<mark>[-/.]) ?(?P<second>\d{1,2})(?P=mark) ?(?P<year>\d{4})(?!\d)",
        rf"{_DAY}[ /-]?{_MONTH}\.?,?[ /-]?(?P<year>\d{{4}})(?!\d)",
        rf"{_MONTH}\.? ?{_DAY},? (?P<year>\d{{4}})(?!\d)",
        r"(?P<year>\d{4})-?w(?P<week>\d\d)-?(?P<weekday>[1-7])(?!\d)",
    )
)
# date(1) and PostgreSQL's DateStyle "Postgres" put the year after the time.
_YEAR_LAST = re.compile(
    r"(?P<date>[a-z]{3,9} \d{1,2}|\d{1,2} [a-z]{3,9}) (?P<time>\d{1,2}:[\d:.]+(?: ?[ap]m)?)"
    r"(?P<before> [a-z][\w/+:-]*| [+-][\d:]+)? (?P<year>\d{4})(?P<after> .+)?",
    _FLAGS,
)
_TIME = re.compile(
    r"(?:(?P<hour>\d\d)(?P<minute>\d\d)(?:(?P<second>\d\d)(?:[.,](?P<part>\d+))?)?(?!\d)"
    r"|(?P<hour_>\d{1,2})(?:(?P<mark>[:.h])(?P<minute_>\d\d)(?:(?P=mark)(?P<second_>\d\d)(?:[.,](?P<part_>\d+))?)?)?"
    r"(?![\d.,:]))(?: ?(?P<half>[ap])\.?m\b\.?| ?(?:uhr|h)\b)?",
    _FLAGS,
)
_JOINED = re.compile(r"(?P<t>t)|, ?| at | um | - |[ _:]", _FLAGS)
# File names have hyphens in place of colons: 2026-12-18T10-15-00Z.
_FILE_NAME_TIME = re.compile(r"(?<=\d[t_ ])(\d\d)-(\d\d)-(\d\d)(?!\d)", _FLAGS)
_SHORT_YEAR = re.compile(r"\d{1,2}([-/.])\d{1,2}\1\d\d(?:t|,? |$)", _FLAGS)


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


@dataclass(frozen=True, slots=True)
class ParsedTime:
    """A parsed date and time of day, without its zone applied.

    ``zone`` is the text that followed them, and is empty if there was none.
    """

    text: str
    wall: datetime
    zone: str

    def moment(self, default_zone: tzinfo | None = None) -> datetime:
        """Return the point in time, in the written zone or else in ``default_zone``.

        Raises BadInput if the zone is missing, unknown, or ambiguous at that time.
        """
        zone = resolve_zone(self.zone, self.wall) if self.zone else default_zone
        if zone is None:
            iso = self.wall.isoformat()
            raise BadInput(
                f"the time {self.text!r} has no zone",
                hint=f"write {iso}Z if it is UTC, or add the offset of your clock, as in {iso}+01:00",
            )
        at = self.wall.replace(tzinfo=zone)
        try:
            at.astimezone(UTC)
        except OverflowError:
            raise BadInput(f"the year in {self.text!r} is out of range", hint=f"write it like {EXAMPLE}") from None
        return at


def read_moment(text: str, *, default_zone: tzinfo | None = None) -> datetime:
    """Parse a date and time with its zone. Raises BadInput, with an example of a valid form.

    With a ``default_zone``, a date alone means midnight.
    """
    found = parse_written_time(text) or (parse_written_time(f"{clean(text)} 00:00") if default_zone else None)
    if found is None:
        raise BadInput(f"not a time: {text!r}", hint=f"write it like {EXAMPLE}, or 2026-11-22 11:15 +01:00")
    return found.moment(default_zone)


def parse_written_time(text: str) -> ParsedTime | None:
    """Parse a date and a time of day without applying the zone, or return None if the form is unknown.

    Raises BadInput for an ambiguous date such as 03/04/2026, and for an invalid value such as 25:00.
    """
    plain = _FILE_NAME_TIME.sub(r"\1:\2:\3", clean(text))
    weekday = _WEEKDAY.match(plain)
    plain = plain[weekday.end() :] if weekday else plain
    if last := _YEAR_LAST.fullmatch(plain):
        plain = f"{last['date']} {last['year']} {last['time']}{last['before'] or ''}{last['after'] or ''}"
    if _SHORT_YEAR.match(plain):
        raise BadInput(f"the date in {text!r} has no year of four digits", hint=f"write it like {EXAMPLE}")
    day = next((found for form in _DATES if (found := form.match(plain))), None)
    clock = day and _clock_after(day, text)
    if day is None or clock is None:
        return None
    since_midnight = _time_of(text, clock)
    wall = _on(day, since_midnight, text)
    if weekday:
        _check_weekday(weekday[1], wall - since_midnight, text)
    return ParsedTime(text.strip(), wall, plain[clock.end() :].strip())


def _clock_after(day: re.Match[str], text: str) -> re.Match[str] | None:
    """Match the time of day that follows the matched date ``day``, or return None if none follows.

    Raises BadInput for T10-15, where 15 may be the minute or the offset.
    """
    joined = _JOINED.match(day.string, day.end())
    clock = _TIME.match(day.string, joined.end() if joined else day.end())
    if clock is None or not (joined or (day.re is _DATES[1] and clock["hour"])):
        return None
    if clock["minute"] or clock["minute_"] or clock["half"]:
        return clock
    if not (joined and joined["t"]):
        return None  # a number alone may be something other than an hour
    if re.match(r"-\d\d(?![\d:])", day.string[clock.end() :]):
        raise BadInput(f"the time in {text!r} is ambiguous", hint=f"write hour and minute with a colon, like {EXAMPLE}")
    return clock


def _check_weekday(written: str, day: datetime, text: str) -> None:
    """Raise BadInput if the written weekday is not that of the date, because one of the two is mistyped."""
    actual = _WEEKDAYS[day.weekday()]
    if not actual.startswith(written.title()):
        raise BadInput(
            f"the weekday in {text!r} does not match the date: {day:%Y-%m-%d} is a {actual}",
            hint="correct the date, or omit the weekday",
        )


def read_time_of_day(text: str, now: datetime) -> datetime | None:
    """Parse a time of day, such as 22:00 or 10:30 pm, into its next occurrence after ``now``.

    Returns None if ``text`` is not just a time of day. Without a zone, the zone of ``now`` applies. Raises BadInput.
    """
    plain = clean(text)
    clock = _TIME.match(plain)
    if clock is None or not (clock["minute_"] or clock["half"]) or parse_written_time(text) is not None:
        return None
    zone = plain[clock.end() :].strip()
    _check_time_alone(clock, zone, text)
    since_midnight = _time_of(text, clock)
    today = now.astimezone(resolve_zone(zone, now.replace(tzinfo=None))) if zone else now
    found = today.replace(hour=0, minute=0, second=0, microsecond=0) + since_midnight
    return found if found > now else found + timedelta(days=1)


def _check_time_alone(clock: re.Match[str], zone: str, text: str) -> None:
    """Raise BadInput if what looks like a time of day may be a date (18.12) or a duration (1h30)."""
    if any(form.search(zone) for form in _DATES):
        raise BadInput(f"the date in {text!r} follows the time", hint=f"write the date first, like {EXAMPLE}")
    hour, minute = int(clock["hour_"] or 0), int(clock["minute_"] or 0)
    with_colon = f"write {hour:02}:{minute:02} for a time of day"
    if clock["mark"] == "h":
        raise BadInput(f"{text!r} may be a time of day or a duration", hint=with_colon)
    if clock["mark"] == "." and clock[0] == clock.string and clock[0][-1].isdecimal() and hour and 1 <= minute <= 12:
        raise BadInput(f"{text!r} may be a time of day or a date", hint=f"{with_colon}, or a date like {EXAMPLE}")


def read_clock(text: str) -> time:
    """Parse a time of day without a zone, such as 09:30, 9.30 or 5 pm. Raises BadInput."""
    clock = _TIME.fullmatch(clean(text))
    if clock is None or not (clock["minute"] or clock["minute_"] or clock["half"]):
        raise BadInput(f"not a time of day: {text!r}", hint="write it like 09:30")
    return (datetime.min.replace(tzinfo=UTC) + _time_of(text, clock)).time()


def clean(text: str) -> str:
    """Remove what copying a time adds: quotes, brackets, wide and invisible characters, long dashes."""
    plain = "".join(each for each in unicodedata.normalize("NFKC", text) if unicodedata.category(each) != "Cf")
    plain = re.sub("[\u2010-\u2015\u2212]", "-", plain)
    plain = " ".join(plain.strip(" \t\r\n\"'`\u2018\u2019\u201a\u201c\u201d\u201e\u00ab\u00bb").split())
    plain = plain.rstrip(".,;")  # the end of a sentence
    return plain[1:-1] if plain.startswith("[") and plain.endswith("]") else plain


def iso(at: datetime) -> str:
    """Format a time in UTC, with its zone, so that it can be pasted into another command."""
    return at.astimezone(UTC).isoformat().replace("+00:00", "Z")


def iso_milliseconds(at: datetime) -> str:
    """Format a time as `iso` does, but always with milliseconds, and rounded down to them."""
    return at.astimezone(UTC).isoformat(timespec="milliseconds").replace("+00:00", "Z")


def _time_of(text: str, clock: re.Match[str]) -> timedelta:
    """Convert a matched time of day, also with AM or PM, into the time since midnight. Raises BadInput."""
    hour, minute, second = (int(clock[name] or clock[f"{name}_"] or 0) for name in ("hour", "minute", "second"))
    if clock["half"]:
        if not 1 <= hour <= 12:
            raise BadInput(
                f"invalid hour {hour} with AM or PM: {text!r}", hint="write the hour from 00 to 23, without AM or PM"
            )
        hour = hour % 12 + (12 if clock["half"].lower() == "p" else 0)
    micros = int((clock["part"] or clock["part_"] or "0")[:6].ljust(6, "0"))
    since_midnight = timedelta(hours=hour, minutes=minute, seconds=second, microseconds=micros)
    if minute > 59 or second > 59 or since_midnight > timedelta(days=1):
        raise BadInput(f"invalid time of day: {text!r}", hint=f"write it like {EXAMPLE}")
    return since_midnight


def _on(written: re.Match[str], since_midnight: timedelta, text: str) -> datetime:
    """Combine a matched date with a time of day into a datetime without a zone.

    Raises BadInput for a date that does not exist or is ambiguous.
    """
    parts, year = written.groupdict(), int(written["year"])
    if "week" in parts:
        try:
            iso_day = date.fromisocalendar(year, int(parts["week"]), int(parts["weekday"]))
        except ValueError:
            raise BadInput(f"invalid date: {text!r}", hint=f"write it like {EXAMPLE}") from None
        year, days = iso_day.year, [(iso_day.month, iso_day.day)]
    elif "first" not in parts:
        month = parts["month"]
        month_number = int(month) if month.isdecimal() else _MONTHS[month.lower()]
        days = [(month_number, int(parts["day"]))]
    else:
        first, second = int(parts["first"]), int(parts["second"])
        days = sorted({(first, second), (second, first)})
        if parts["mark"] == "." and second <= 12:  # where dates have dots, the day comes first
            days = [(second, first)]
    possible = []
    for month_number, day in days:
        try:
            possible.append(datetime(year, month_number, day) + since_midnight)  # noqa: DTZ001 - zone added later
        except (ValueError, OverflowError):
            continue
    if not possible:
        raise BadInput(f"invalid date: {text!r}", hint=f"write it like {EXAMPLE}")
    if len(possible) > 1:
        either = " or ".join(f"{each.isoformat()}Z" for each in possible)
        raise BadInput(f"the date in {text!r} is ambiguous", hint=f"write {either}, with your own zone in place of Z")
    return possible[0]
