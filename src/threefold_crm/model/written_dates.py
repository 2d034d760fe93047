"""Parses dates and times as people type them: ``tomorrow``, ``24.12.``, ``Friday 9:00``, ``Dec 24 3pm``, ``14.30``.

A text is read only if it has one meaning. Every function raises `InvalidValue` with the cause otherwise. Words are
English or German. A date with dots has the day first. ``order`` ("dmy" or "mdy") decides dates such as 03/04, if the
caller knows it. A date without a year, and a weekday, mean the next such day; with ``past``, the latest one. Pure.
"""

from __future__ import annotations

import calendar
import re
from collections.abc import Iterable
from datetime import UTC, date, datetime, time, timedelta, tzinfo
from typing import Final

from threefold.kernel.errors import BadInput
from threefold.kernel.parsing.time_text import clean, read_clock, read_moment, resolve_zone
from threefold_crm.model.crm_errors import InvalidValue

END_OF_WORK: Final = time(17)  # the time of a day that is given without one
_MAX_LENGTH: Final = 80
_A_DATE: Final = "must be a date like 24 Dec 2026, 24.12. or tomorrow"
_A_TIME: Final = "must be a date or time like tomorrow, 24.12., Friday 9:00 or in 3 days"


def _numbered(groups: str, first: int) -> dict[str, int]:
    return {word: number for number, group in enumerate(groups.split(","), first) for word in group.split()}


_MONTHS: Final = _numbered(
    "jan january januar, feb february februar, mar march märz mär mrz, apr april, may mai, jun june juni,"
    "jul july juli, aug august, sep sept september, oct october okt oktober, nov november, dec december dez dezember",
    1,
)
_WEEKDAYS: Final = _numbered(
    "mon monday mo montag, tue tues tuesday di dienstag, wed wednesday mi mittwoch,"
    "thu thur thurs thursday do donnerstag, fri friday fr freitag, sat saturday sa samstag, sun sunday so sonntag",
    0,
)
_NAMED_DAYS: Final = _numbered("vorgestern, yesterday gestern, today heute, tomorrow morgen, übermorgen", -2)
_COUNTS: Final = _numbered("a an one einem einer, two zwei, three drei, four vier, five fünf, six sechs", 1)
_UNITS: Final = {
    word: unit
    for unit, words in {
        "minutes": "min mins minute minutes minuten",
        "hours": "h hr hrs hour hours std stunde stunden",
        "days": "d day days tag tage tagen",
        "weeks": "w week weeks woche wochen",
        "months": "month months monat monate monaten",
        "years": "year years jahr jahre jahren",
    }.items()
    for word in words.split()
}
_PARTS_OF_DAY: Final = {"morning": time(9), "noon": time(12), "afternoon": time(15), "evening": time(18)}
_SPAN: Final = re.compile(
    rf"(?P<lead>in |\+ ?|vor )?(?P<count>[0-9]{{1,4}} ?|(?:{'|'.join(_COUNTS)}|next|last|nächste[nr]?) )"
    rf"(?P<unit>{'|'.join(_UNITS)})(?P<ago> ago)?"
)
_WEEKDAY: Final = re.compile(rf"(?:(?P<which>next|this|last|nächsten) )?(?P<name>{'|'.join(_WEEKDAYS)})\b[.,]* ?")
_DAY: Final = r"(?P<day>[0-9]{1,2})(?:st|nd|rd|th|\.)?"
_MONTH: Final = rf"(?P<month>{'|'.join(_MONTHS)})\.?"
_DATES: Final = tuple(
    re.compile(form)
    for form in (
        r"(?P<year>[0-9]{4})(?P<mark>[-/.])(?P<month>[0-9]{1,2})(?P=mark)(?P<day>[0-9]{1,2})",
        r"(?P<year>(?:19|20)[0-9]{2})(?P<month>[0-9]{2})(?P<day>[0-9]{2})",
        r"(?P<first>[0-9]{1,2})(?P<mark>[-/.]) ?(?P<second>[0-9]{1,2})(?:(?P=mark)(?P<year> ?[0-9]{4}|[0-9]{2})|\.)?",
        rf"{_DAY}(?: of |[ /-]?){_MONTH}(?P<year>,?[ /-]?[0-9]{{4}}|[/-][0-9]{{2}})?",
        rf"{_MONTH} ?{_DAY}(?:,? (?P<year>[0-9]{{4}}))?",
    )
)
_CLOCK: Final = re.compile(r"(?P<at>at |um |@ ?)?(?P<clock>[0-9][0-9:.h]*?(?: ?[ap]\.?m\.?)?)(?P<unit> ?(?:uhr|h))?")
_ZONE: Final = re.compile(r"(?: (?:utc|gmt|[a-z]{1,2}[esd]t|[a-z]+/[a-z_/]+)|(?: ?utc| ?gmt| )[+-][0-9:]{1,5})$")
_ISO_TIME: Final = re.compile(r"[0-9]{4}-[0-9]{2}-[0-9]{2}[t ][0-9]{2}:[0-9:.]+(?:z|[+-][0-9:]+)")


def read_date(text: str, today: date | None = None, *, order: str = "", past: bool = False) -> date:
    """Parse a day. Without ``today``, only dates with a year are read."""
    day = _day(_plain(text, _A_DATE), today, order, past=past)
    if day is None:
        raise InvalidValue(_A_DATE if today else "must be a date like 2026-11-24")
    return day


def read_time(text: str, now: datetime, *, order: str = "", past: bool = False) -> datetime:
    """Parse a moment in the time zone of ``now``. A day alone means 17:00, or 23:59 if it is later than that today."""
    plain = _plain(text, _A_TIME)
    if plain in ("now", "jetzt"):
        return now.astimezone(UTC)
    if _ISO_TIME.fullmatch(plain):
        return _iso_moment(plain)
    if (span := _span(plain)) and span[1] in ("minutes", "hours"):
        return now.astimezone(UTC) + timedelta(**{span[1]: span[0]})
    plain = re.sub(r"(?<=[0-9]{2})t(?=[0-9]{2}:)", " ", plain)
    zone = now.tzinfo or UTC
    if named := _ZONE.search(plain):
        wall = _wall_time(plain[: named.start()], now, order, past=past)
        return _in_zone(wall, _named_zone(named[0].strip(), wall))
    return _in_zone(_wall_time(plain, now, order, past=past), zone)


def day_order(texts: Iterable[str]) -> str:
    """The order ("dmy" or "mdy") that the dates of one column use; empty if none shows it or if they disagree."""
    orders = set()
    for text in texts:
        if found := re.match(r"([0-9]{1,2})[-/]([0-9]{1,2})\b", text.strip()):
            orders |= {order for order, day in (("dmy", found[1]), ("mdy", found[2])) if int(day) > 12}
    return orders.pop() if len(orders) == 1 else ""


def _plain(text: str, expected: str) -> str:
    if len(text) > _MAX_LENGTH:
        raise InvalidValue(expected)
    plain = re.sub("^(?:on|am|by|bis) ", "", clean(text).lower())
    return re.sub("(?:the )?day after tomorrow", "in 2 days", plain)


def _iso_moment(plain: str) -> datetime:
    try:
        return read_moment(plain.upper()).astimezone(UTC)
    except (BadInput, OverflowError):
        raise InvalidValue("is not a time that exists") from None


def _named_zone(name: str, wall: datetime) -> tzinfo:
    try:
        return resolve_zone(name.title() if "/" in name else name.upper(), wall)
    except BadInput:
        raise InvalidValue("has a time zone that is not clear: leave it out, or write it like +01:00") from None


def _in_zone(wall: datetime, zone: tzinfo) -> datetime:
    """Refuses the hour that is skipped and the hour that is repeated when daylight saving time starts and ends."""
    first, second = wall.replace(tzinfo=zone), wall.replace(tzinfo=zone, fold=1)
    if first.utcoffset() == second.utcoffset():
        return first.astimezone(UTC)
    when = f"{wall:%H:%M} on {wall:%-d %b %Y}"
    if first.astimezone(UTC).astimezone(zone).replace(tzinfo=None) != wall:
        raise InvalidValue(f"does not exist: the clocks go forward and skip {when}")
    offsets = " or ".join(each.isoformat()[-6:] for each in (first, second))
    raise InvalidValue(f"is not clear: the clocks go back and show {when} twice; add {offsets}")


def _wall_time(plain: str, now: datetime, order: str, *, past: bool) -> datetime:
    """The day and the time of day, in either order, or one of them alone."""
    today, wall_now = now.date(), now.replace(tzinfo=None)
    _refuse_day_or_time(plain)
    if clock := _clock(plain, alone=True):
        wall = datetime.combine(today, clock)
        return wall + timedelta(days=(-(wall > wall_now)) if past else wall < wall_now)
    if day := _day(plain, today, order, past=past):
        late = day == today and now.time() >= END_OF_WORK
        return datetime.combine(day, time(23, 59) if late else END_OF_WORK)
    for day_text, clock_text in _halves(plain):
        if _is_clock(clock_text) and (day := _day(day_text, today, order, past=past)) and (clock := _clock(clock_text)):
            later_today = day - today == timedelta(7) and day_text in _WEEKDAYS and clock > now.time()
            return datetime.combine(today if later_today else day, clock)
    raise InvalidValue(_A_TIME)


def _halves(plain: str) -> list[tuple[str, str]]:
    """Every way to cut the text at a space: first with the day in front, then with the time in front."""
    cuts = [(plain[: at.start()], plain[at.end() :]) for at in re.finditer(",? ", plain)]
    return [*cuts, *((day.removeprefix("on "), clock) for clock, day in cuts)]


def _refuse_day_or_time(plain: str) -> None:
    found = re.fullmatch(r"([0-9]{1,2})\.([0-9]{2})", plain)
    if found and 0 < int(found[1]) < 24 and 1 <= int(found[2]) <= 12:
        raise InvalidValue(f"can be a day or a time: write {plain}. for the day or {found[1]}:{found[2]} for the time")


def _is_clock(text: str) -> bool:
    """Decide whether a text is a time of day, even one that has two meanings."""
    try:
        return _clock(text) is not None
    except InvalidValue:
        return True


def _clock(text: str, *, alone: bool = False) -> time | None:
    """A time of day. A bare hour needs a word beside it, and 1 to 6 need am, pm or a 0: 3:30 is seldom at night."""
    if named := _PARTS_OF_DAY.get(re.sub("^(?:at|this|in the) ", "", text)):
        return named
    found = _CLOCK.fullmatch(text)
    if found is None:
        return None
    clock = found["clock"]
    if clock.isdigit():
        if len(clock) > 2 or not (found["at"] or found["unit"]):
            return None
        if 1 <= int(clock) <= 6 and not clock.startswith("0"):
            raise InvalidValue(f"can mean {int(clock):02d}:00 or {int(clock) + 12}:00: write one of them")
        clock += ":00"
    elif early := re.fullmatch("([1-6])[:.]([0-5][0-9])", clock):
        hour, minutes = int(early[1]), early[2]
        raise InvalidValue(f"can mean {hour:02d}:{minutes} or {hour + 12}:{minutes}: write one of them")
    if clock.startswith("24") or (alone and clock.count(".") > 1 and "m" not in clock):
        return None  # 10.11.26 is a day
    try:
        return read_clock(clock)
    except BadInput:
        return None


def _day(plain: str, today: date | None, order: str, *, past: bool) -> date | None:
    """The day that the whole text names; None if its form is unknown."""
    weekday = _WEEKDAY.match(plain)
    rest = plain[weekday.end() :] if weekday else plain
    if today and weekday and rest in ("", "next week"):
        return _on_weekday(today, _WEEKDAYS[weekday["name"]], rest or weekday["which"] or ("last" if past else "next"))
    if found := next(filter(None, (form.fullmatch(rest) for form in _DATES)), None):
        day = _calendar_day(found.groupdict(), today, order, past=past)
        if day and weekday and day.weekday() != _WEEKDAYS[weekday["name"]]:
            raise InvalidValue(f"names another weekday: {day:%-d %b %Y} is a {day:%A}")
        return day
    if today and plain in _NAMED_DAYS:
        return today + timedelta(_NAMED_DAYS[plain])
    span = _span(plain)
    return _shifted(today, *span) if today and span else None


def _on_weekday(today: date, weekday: int, which: str) -> date:
    ahead = weekday - today.weekday()
    days = {"next week": ahead + 7, "this": ahead % 7, "last": -(-ahead % 7 or 7)}
    return today + timedelta(days.get(which, ahead % 7 or 7))


def _span(plain: str) -> tuple[int, str] | None:
    """Read a relative time as a count and a unit: ``in 3 days`` is (3, "days").

    Returns None for other texts, such as ``14h``, which is a time of day.
    """
    found = _SPAN.fullmatch(plain)
    if found is None or (found["unit"] == "h" and not (found["lead"] or found["ago"])):
        return None
    word = found["count"].strip()
    count = int(word) if word.isdigit() else _COUNTS.get(word, 1)
    back = found["ago"] or found["lead"] == "vor " or word == "last"
    return -count if back else count, _UNITS[found["unit"]]


def _shifted(today: date, count: int, unit: str) -> date | None:
    if unit in ("days", "weeks"):
        return today + timedelta(**{unit: count})
    if unit not in ("months", "years"):
        return None
    year, month = divmod(today.year * 12 + today.month - 1 + count * (12 if unit == "years" else 1), 12)
    _check_year(year)
    return date(year, month + 1, min(today.day, calendar.monthrange(year, month + 1)[1]))


def _calendar_day(parts: dict[str, str | None], today: date | None, order: str, *, past: bool) -> date | None:
    month, day = _month_and_day(parts, order)
    if written := (parts["year"] or "").strip(" ,-/"):
        year = int(written) if len(written) == 4 else int(written) + (2000 if int(written) < 70 else 1900)
        _check_year(year)
        years = [year]
    elif today:
        years = [today.year + (-step if past else step) for step in range(9)]  # 29 February can be eight years away
    else:
        return None
    days = [date(year, month, day) for year in years if 1 <= month <= 12 and 1 <= day <= _length(year, month)]
    if not days:
        raise InvalidValue("is not a day of the calendar")
    return next(each for each in days if written or not today or (each <= today if past else each >= today))


def _length(year: int, month: int) -> int:
    return calendar.monthrange(year, month)[1]


def _check_year(year: int) -> None:
    if not 1900 <= year <= 9000:
        raise InvalidValue("must be in the years 1900 to 9000")


def _month_and_day(parts: dict[str, str | None], order: str) -> tuple[int, int]:
    if "first" not in parts:
        month = parts["month"] or ""
        return _MONTHS.get(month) or int(month), int(parts["day"] or 0)
    first, second = int(parts["first"] or 0), int(parts["second"] or 0)
    if order == "mdy" or (not order and second > 12 and parts["mark"] != "."):
        return first, second
    if order or parts["mark"] == "." or first > 12 or first == second or 0 in (first, second):
        return second, first
    either = f"{first} {calendar.month_name[second]} or {second} {calendar.month_name[first]}"
    raise InvalidValue(f"can mean {either}: write the name of the month")
