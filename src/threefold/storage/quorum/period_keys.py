"""The object keys of the guard's periods (degraded.py). Pure, and without the imports of the encryption."""

from __future__ import annotations

from typing import Final, NamedTuple

from threefold.kernel.lsn import Lsn

PERIODS: Final = "degraded/guard/"


class PeriodStart(NamedTuple):
    """The position in the WAL at which a guard's period began. ``system`` is PostgreSQL's system identifier."""

    system: int
    timeline: int
    start: Lsn


def period_key(system: int, timeline: int, start: int, unique: str) -> str:
    """Return the object key that declares a guard's period from the LSN ``start`` on. ``unique`` is the period's id."""
    return f"{PERIODS}{system:016x}-{timeline:08x}-{start:016x}-{unique}"


def place_of(key: str) -> PeriodStart | None:
    """Return where a guard's period began, from its object key, or None for a key that is not a period's."""
    try:
        system, timeline, start = (int(each, 16) for each in key.removeprefix(PERIODS).split("-")[:3])
    except ValueError:
        return None
    return PeriodStart(system, timeline, Lsn(start))
