"""The recovery targets that ``--to`` accepts. Pure.

``recovery_target_lsn`` is not used, because PostgreSQL aborts if the WAL ends before a configured target. Instead, it
gets only the WAL up to the target, and replays up to the last complete record there. The position of a time or a
restore point is found in the WAL first (wal/stop_point.py).
"""

from __future__ import annotations

import re
from dataclasses import dataclass
from datetime import datetime

from threefold.kernel.errors import BadInput
from threefold.kernel.lsn import Lsn
from threefold.kernel.parsing import time_text
from threefold.kernel.parsing.text_file import stripped

_HINT = (
    f"write latest, an LSN (16/B374D848), a time with its zone ({time_text.EXAMPLE}), name:NAME, pin:NAME, or immediate"
)
_LSN = re.compile(r"(?:lsn\b[ :=]*)?([0-9a-f]{1,8}/[0-9a-f]{1,8})", re.ASCII | re.IGNORECASE)
_TIME_OF_DAY = re.compile(r"\d{1,2}:\d\d(?!.*\d{4}).*")


@dataclass(frozen=True, slots=True)
class Latest:
    """The target that recovers everything up to the end of the log."""

    def __str__(self) -> str:
        """Return the target as it is written after ``--to``: "latest"."""
        return "latest"


@dataclass(frozen=True, slots=True)
class Immediate:
    """The target that stops as soon as a snapshot is consistent, which needs the least replay."""

    def __str__(self) -> str:
        """Return the target as it is written after ``--to``: "immediate"."""
        return "immediate"


@dataclass(frozen=True, slots=True)
class Position:
    """The target that replays every WAL record that ends at or before ``lsn``."""

    lsn: Lsn

    def __str__(self) -> str:
        """Return the target as it is written after ``--to``: the LSN, such as "0/3000060"."""
        return str(self.lsn)


@dataclass(frozen=True, slots=True)
class Time:
    """The target that recovers every transaction committed up to ``at``, by the primary's clock."""

    at: datetime

    def __str__(self) -> str:
        """Return the target as it is written after ``--to``: the time in ISO 8601."""
        return self.at.isoformat()


@dataclass(frozen=True, slots=True)
class RestorePoint:
    """The target that stops at the position that ``pg_create_restore_point('name')`` has marked."""

    name: str

    def __str__(self) -> str:
        """Return the target as it is written after ``--to``: "name:" and the restore point's name."""
        return f"name:{self.name}"


@dataclass(frozen=True, slots=True)
class Pinned:
    """The target that recovers the moment of the snapshot that is pinned under ``name``."""

    name: str

    def __str__(self) -> str:
        """Return the target as it is written after ``--to``: "pin:" and the pin's name."""
        return f"pin:{self.name}"


Target = Latest | Immediate | Position | Time | RestorePoint | Pinned


def parse_target(text: str) -> Target:
    """Parse the value of ``--to``: latest, immediate, an LSN, a time, ``name:RESTORE_POINT`` or ``pin:NAME``.

    Raises BadInput for anything else.
    """
    kind, colon, name = text.strip().partition(":")
    if stripped(kind).lower() == "name" and colon:
        if not 0 < len(name.encode()) < 64:
            raise BadInput("the name of a restore point has 1 to 63 bytes", hint=_HINT)
        return RestorePoint(name)
    if stripped(kind).lower() == "pin" and colon:
        return Pinned(stripped(name))
    plain = time_text.clean(text)
    match plain.lower():
        case "latest":
            return Latest()
        case "immediate":
            return Immediate()
    if lsn := _LSN.fullmatch(plain):
        return Position(Lsn.parse(lsn[1]))
    if time := time_text.parse_written_time(text):
        return Time(time.moment())
    raise BadInput(f"not a recovery target: {text!r}{_missing_part(plain)}", hint=_HINT)


def _missing_part(text: str) -> str:
    """Return the end of an error message that says whether an incomplete time lacks its date or its time of day.

    Returns "" for any other text.
    """
    if time_text.parse_written_time(f"{text} 00:00"):
        return " is a date without a time of day"
    return " is a time of day without a date" if _TIME_OF_DAY.fullmatch(text) else ""
