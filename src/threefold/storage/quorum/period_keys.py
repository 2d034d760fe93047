"""The object keys of the guard's periods (degraded.py). Pure, and without the imports of the encryption."""

from __future__ import annotations

from typing import Final, NamedTuple

from threefold.kernel.lsn import Lsn

PERIODS: Final = "degraded/guard/"


class Place(NamedTuple):
    """Where a period began. ``system``: PostgreSQL's system identifier."""

    system: int
    timeline: int
    start: Lsn


def period_key(system: int, timeline: int, start: int, unique: str) -> str:
    return f"{PERIODS}{system:016x}-{timeline:08x}-{start:016x}-{unique}"


def place_of(key: str) -> Place | None:
    """None for a key that is not a period's."""
    try:
        system, timeline, start = (int(each, 16) for each in key.removeprefix(PERIODS).split("-")[:3])
    except ValueError:
        return None
    return Place(system, timeline, Lsn(start))
