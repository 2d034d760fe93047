"""Formats durations, sizes, counts and errors for people: in messages, on pages and in reports. Pure."""

from __future__ import annotations

from collections.abc import Sequence
from datetime import UTC, datetime, timedelta
from traceback import extract_tb
from typing import Final

_UNITS: Final = (("d", 86_400), ("h", 3600), ("min", 60), ("s", 1))


def duration(seconds: float) -> str:
    """Format a measured time in at most two units: ``0.42 s``, ``4.6 s``, ``12 s``, ``1 h 30 min``, ``3 d 4 h``."""
    if 0 < seconds < 0.01:
        return "0.01 s"  # "0 s" would claim that no time has passed, or that nothing was lost
    if seconds < 10:
        return f"{round(seconds, 2 if seconds < 1 else 1):g} s"
    whole = round(seconds)
    step = 3600 if whole >= 86_400 else 60 if whole >= 3600 else 1
    return exact_duration(whole - whole % step)


def milliseconds(seconds: float) -> str:
    """Format the time of a request in whole milliseconds, and never as none: ``1 ms``, ``1,250 ms``."""
    return f"{max(seconds * 1000, 1):,.0f} ms"


def exact_duration(seconds: float, *, days: bool = True) -> str:
    """Format a duration with all its units, such as ``1 d 4 h 30 s``.

    This is for a limit, a value that is compared with one, or a value for a form. Without ``days``, the largest unit is
    the hour.
    """
    if seconds < 60:
        return f"{round(seconds, 3 if seconds < 1 else 1):g} s"
    rest, parts = round(seconds), []
    for unit, length in _UNITS if days else _UNITS[1:]:
        number, rest = divmod(rest, length)
        if number:
            parts.append(f"{number:,} {unit}")
    return " ".join(parts)


def moment(at: datetime) -> str:
    """Format a point in time for people, in UTC and rounded up to the second.

    The rounding ensures that ``recover --to`` with a snapshot's time includes the snapshot.
    """
    return (at.astimezone(UTC) + timedelta(microseconds=999_999)).strftime("%Y-%m-%d %H:%M:%S UTC")


def size(count: float) -> str:
    """Format a number of bytes, such as ``1.4 MB``, in powers of 1000, as disks and providers count."""
    for unit in ("B", "kB", "MB", "GB", "TB"):
        if count < 999.5 or unit == "TB":
            return f"{count:.0f} {unit}" if unit == "B" or count >= 99.95 else f"{count:.1f} {unit}"
        count /= 1000
    raise AssertionError


def plural(number: int, one: str, many: str = "") -> str:
    """Format a number with its noun in the singular or the plural: ``1 issue``, ``12,345 issues``."""
    return f"{number:,} {one if number == 1 else many or one + 's'}"


def together(names: Sequence[str]) -> str:
    """Join one or more names: ``S1``, ``S1 and S2``, ``S1, S2 and S3``."""
    *others, last = names
    return f"{', '.join(others)} and {last}" if others else last


def sentence(text: str) -> str:
    """Turn an error message into a sentence: messages are lower case and have no full stop."""
    return text[:1].upper() + text[1:] + ("" if not text or text.endswith((".", "?", "!")) else ".")


def first_line(error: BaseException) -> str:
    """Return the first line of an error's message, or else the name of its class.

    The following lines of PostgreSQL's errors may quote rows.
    """
    return " ".join(str(error).strip().partition("\n")[0].split()) or type(error).__name__


def without_data(error: BaseException) -> str:
    """Describe an unexpected error by its class and its place in the code, for a text that leaves the machine.

    Its message may have the name of a file or the value of a row.
    """
    words = [f"unexpected error: {type(error).__name__}"]
    if isinstance(error, OSError) and error.strerror:
        words.append(f"({error.strerror})")
    words += [f"in {frame.name}, line {frame.lineno}" for frame in extract_tb(error.__traceback__)[-1:]]
    return " ".join(words)


def shown_path(path: str) -> str:
    """Return a path as printable text, with escapes for bytes that are not UTF-8."""
    return path.encode(errors="surrogateescape").decode(errors="backslashreplace")
