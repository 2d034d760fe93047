"""Describes a full line to the stores: how much waits for it, how long that takes, and whether it is too slow. Pure.

All sizes are those on the line: compressed, and with each copy counted. Rates are bytes a second, to all stores
together. line_meter.py measures them for the log, and a files agent reports its own.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

from threefold.kernel.majority import QUORUM
from threefold.kernel.output.finding import Finding, Origin, Severity
from threefold.kernel.output.words import plural, size
from threefold.storage.quorum.constants import STORES

FULL: Final = "line-full"
TOO_SLOW: Final = "line-slow"
ALL_COPIES: Final = 2 * STORES  # each store gets the WAL as an entry, and again in a segment
_WRITE_LESS: Final = "get a faster uplink, or write less WAL: raise checkpoint_timeout and max_wal_size"


@dataclass(frozen=True, slots=True)
class Backlog:
    """What waits for the line. ``growth`` is the rate at which the application adds to it."""

    bytes: int
    rate: float  # 0: unknown
    growth: float = 0.0

    @property
    def seconds(self) -> float | None:
        """Estimate the time until all is sent. Returns None if the backlog does not shrink, or that is unknown."""
        return self.bytes / (self.rate - self.growth) if self.rate > self.growth else None

    @property
    def amount(self) -> str:
        """Return words such as "40 MB to go, about 3 minutes"."""
        to_go = f"{size(self.bytes)} to go"
        if self.seconds is not None:
            return f"{to_go}, {roughly(self.seconds)}"
        return f"{to_go}, and growing" if self.rate else to_go

    @property
    def text(self) -> str:
        """Say that the line is full, and for how long."""
        return f"the line is full: {self.amount}"


@dataclass(frozen=True, slots=True)
class LineReport:
    """The part of the leader's beacon about the line. A figure that is unknown, or does not apply, is 0."""

    rate: int = 0  # as last measured while the line was busy
    awaited_bytes: int = 0  # until two stores have all of the primary's WAL
    owed_bytes: int = 0  # third copies and segments, for which no commit waits
    recent_need: int = 0  # the rate that all copies of the last minute's WAL need, without bursts
    average_need: int = 0  # the same for the last day
    within_max_lag: bool = False  # with durability "async", commits do not wait for ``awaited_bytes`` yet

    @property
    def backlog(self) -> Backlog | None:
        """Return what has to be sent until the log has caught up, or None if the log does not wait for the line."""
        growth = self.recent_need * QUORUM / ALL_COPIES
        return Backlog(self.awaited_bytes, self.rate, growth) if self.awaited_bytes else None

    @property
    def text(self) -> str:
        """Say what waits for the line, with both rates if the application is faster. Returns "" if nothing waits."""
        if self.backlog is not None:
            text = self.backlog.text
        elif self.owed_bytes:
            # They yield to all other traffic, so the line's rate gives no time. A segment counts until its last byte.
            text = f"the line is busy with further copies of the log: up to {size(self.owed_bytes)} to go"
        else:
            return ""
        if 0 < self.rate < self.recent_need:
            text += f"; the application now needs {bits(self.recent_need)}, and the line carries {bits(self.rate)}"
        return text


def remedy_for(backlog: Backlog) -> str:
    """Advise a person whose commits wait for this backlog."""
    if backlog.rate and backlog.seconds is None:
        return f"unless this is an import, {_WRITE_LESS}"
    return "the stores work; wait, and pause other uploads from this site"


def too_slow(line: LineReport) -> Finding | None:
    """Return a warning if the line cannot carry the application's average."""
    if not 0 < line.rate < line.average_need:
        return None
    figures = f"it carries {bits(line.rate)}, and the application needs {bits(line.average_need)} on average"
    return Finding(
        TOO_SLOW,
        Severity.WARNING,
        f"the line is too slow ({figures})",
        _WRITE_LESS,
        consequence="the copies in the stores fall further behind",
        subject="line",
        explained_by=(Origin.LINE,),
    )


def bits(rate: float) -> str:
    """Format bytes a second in the unit in which lines are sold: ``4.8 Mbit/s``."""
    mbit = rate * 8 / 1e6
    if mbit < 1:
        return f"{mbit * 1000:.0f} kbit/s"
    return f"{mbit:.{1 if mbit < 100 else 0}f} Mbit/s"


def roughly(seconds: float) -> str:
    """Round the time of a transfer to one unit: ``about 40 seconds``, ``about 3 minutes``."""
    if seconds < 90:
        return f"about {max(round(seconds / 5), 1) * 5} seconds"
    if seconds < 90 * 60:
        return f"about {plural(round(seconds / 60), 'minute')}"
    hours = round(seconds / 3600)
    return f"about {plural(hours, 'hour') if hours < 48 else plural(round(hours / 24), 'day')}"
