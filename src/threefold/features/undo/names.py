"""Reads what users type: table names, keys, and moments in the past. Pure.

Keys are written in the same form as they are typed. A moment is a time ago, a time of day, or a date and time.
"""

from __future__ import annotations

import csv
import difflib
import io
import re
import unicodedata
from collections.abc import Callable, Collection, Sequence
from datetime import UTC, datetime, timedelta, tzinfo
from typing import Final

from threefold.kernel.errors import BadInput
from threefold.kernel.parsing import time_text

_QUOTED = re.compile(r'"((?:[^"]|"")*)"')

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


def choose_table(typed: str, names: Collection[str]) -> str:
    """Return the one of ``names``, each written as schema.table, that a user means by ``typed``.

    The schema, the quotes and the right case are optional. Raises BadInput if no table or several tables match.
    """
    unquoted = _QUOTED.sub(lambda match: match[1].replace('""', '"'), typed.strip())
    attempts: list[tuple[str, Callable[[str], str]]] = [(typed, str), (unquoted, str), (unquoted, _folded)]
    for text, form in attempts:
        found = [name for name in names if form(name) == form(text)]
        found = found or [name for name in names if form(name).endswith(f".{form(text)}")]
        if len(found) == 1:
            return found[0]
        if found:
            raise BadInput(f"table {typed} is ambiguous", hint=f"write {' or '.join(sorted(found)[:5])}")
    spellings = {each: name for name in names for each in (name, name.partition(".")[2])}
    near = difflib.get_close_matches(unquoted, spellings, n=1)
    hint = f"did you mean {spellings[near[0]]}?" if near else "if it is in another database, add --database NAME"
    raise BadInput(f"table {typed} not found", hint=hint)


def _folded(text: str) -> str:
    """Normalise a name for a comparison that ignores its case and its Unicode form."""
    return unicodedata.normalize("NFC", text).casefold()


def parse_key(typed: str, table: str, columns: Sequence[str]) -> tuple[str, ...]:
    """Split a key that a user has typed into one value for each of the key's ``columns``.

    A composite key is a line of CSV, and a single value is taken as it is. Raises BadInput.
    """
    if not columns:
        raise BadInput(
            f"{table} has no primary key or unique index, so its rows cannot be named",
            hint="undo the transaction for the whole table: use --table without --key",
        )
    try:
        values = (typed,) if len(columns) == 1 else tuple(next(csv.reader([typed], skipinitialspace=True)))
    except csv.Error:
        values = ()
    if len(values) != len(columns) or "\0" in typed:
        raise BadInput(
            f"invalid key {typed!r} of {table}",
            hint=f"write {','.join(columns)} in this order; a value with a comma needs double quotes",
        )
    return values


def key_text(values: Sequence[str | None]) -> str:
    """Write the values of a key as a user would type them, which is the form that `parse_key` reads."""
    if len(values) == 1:
        return values[0] or ""
    line = io.StringIO()
    blank_first = any(value and value.startswith(" ") for value in values)
    csv.writer(line, quoting=csv.QUOTE_ALL if blank_first else csv.QUOTE_MINIMAL).writerow(values)
    return line.getvalue().removesuffix("\r\n")


def parse_moment(text: str, now: datetime, zone: tzinfo | None = None) -> datetime:
    """Read a moment that a user has typed, such as "10m", "14:05" or "yesterday 17:00", and return it in UTC.

    ``zone`` applies to a time without a zone. If it is None, a date and time needs its own zone, and a time of day is
    in UTC. Raises BadInput.
    """
    try:
        return _parse(text, now, zone).astimezone(UTC)
    except OverflowError:
        raise BadInput(f"not a time: {text!r}", hint=_HINT) from None


def parse_local_moment(text: str, now: datetime, zone: tzinfo | None) -> datetime:
    """Read a moment like `parse_moment`, but refuse a local time that occurs twice when the clocks change."""
    at = parse_moment(text, now, zone)
    if at != parse_moment(text, now, UTC):  # the text has no zone of its own
        time_text.check_not_repeated(at.astimezone(zone))
    return at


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
