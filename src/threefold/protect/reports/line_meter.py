"""Turns the leader's readings of the log and the primary into its report about the line (line_report.py). Pure.

The application's need is measured at the primary, because the leader receives WAL only as fast as it can store it. An
import is left out: the recent need is a median, and the average omits the busiest hour. Times are monotonic.
"""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass
from math import inf, isfinite
from statistics import fmean, median_low
from typing import Final

from threefold.kernel.majority import QUORUM
from threefold.protect.reports.line_report import ALL_COPIES, LineReport

_RECENT_STEP_S: Final = 10.0
_RECENT_STEPS: Final = 6
_MIN_RECENT_STEPS: Final = 4  # a burst can fall into two
_DAY_STEP_S: Final = 600.0
_DAY_STEPS: Final = 144
_OMITTED_STEPS: Final = 7  # an hour can fall into so many
_MIN_DAY_STEPS: Final = 9
_RATE_HOLDS_S: Final = 3600.0  # a line that was not busy for this long is fast enough
_BUSY_S: Final = 5.0  # further copies are reported if they need this long
_MIN_OWED_BYTES: Final = 1_000_000
_COMPRESSION_BYTES: Final = 1_000_000  # the compression is that of about this much of the newest WAL


@dataclass(frozen=True, slots=True)
class LineReading:
    """What the leader knows at one moment."""

    epoch: int
    wal_end: int  # on the primary; 0: unknown
    unsettled_bytes: int  # the WAL that each of two stores has yet to get, also if the primary has not sent it
    is_full: bool  # that WAL is late, although the line delivers
    rate: float  # infinite: unknown
    wal_bytes: int  # the WAL in this epoch's entries
    entry_bytes: int  # the size of these entries
    owed_bytes: int


class _Steps:
    """The rates at which bytes have arrived in the last ``count`` steps of time."""

    def __init__(self, step_s: float, count: int) -> None:
        self.rates: deque[float] = deque(maxlen=count)
        self._step_s = step_s
        self._began = inf
        self._bytes = 0.0

    def add(self, count: float, now: float) -> None:
        """Count bytes that have just arrived, and end the step if it is over."""
        self._began = min(self._began, now)
        self._bytes += count
        if now - self._began >= self._step_s:
            self.rates.append(self._bytes / (now - self._began))
            self._began = now
            self._bytes = 0.0


class LineMeter:
    """Follows the line and the application's WAL over all epochs of a process."""

    def __init__(self) -> None:
        self._last: LineReading | None = None
        self._recent = _Steps(_RECENT_STEP_S, _RECENT_STEPS)
        self._day = _Steps(_DAY_STEP_S, _DAY_STEPS)
        self._wal_bytes = 1.0
        self._entry_bytes = 1.0
        self._rate = 0.0
        self._busy_at = -inf

    def report(self, reading: LineReading, now: float) -> LineReport | None:
        """Take in a reading. Returns None unless the line has been busy within the last hour."""
        self._count(reading, now)
        owes_much = reading.owed_bytes > max(_BUSY_S * reading.rate, _MIN_OWED_BYTES)
        if reading.is_full or owes_much:
            self._busy_at = now
            self._rate = reading.rate if isfinite(reading.rate) else 0.0
        if now - self._busy_at > _RATE_HOLDS_S:
            return None
        recent, day = self._recent.rates, sorted(self._day.rates)
        return LineReport(
            rate=round(self._rate),
            awaited_bytes=round(QUORUM * self.compressed(reading.unsettled_bytes)) if reading.is_full else 0,
            owed_bytes=reading.owed_bytes if owes_much else 0,
            recent_need=round(median_low(recent)) if len(recent) >= _MIN_RECENT_STEPS else 0,
            average_need=round(fmean(day[:-_OMITTED_STEPS])) if len(day) >= _MIN_DAY_STEPS else 0,
        )

    def _count(self, reading: LineReading, now: float) -> None:
        """Add what has happened since the last reading. Another epoch may have another primary."""
        last, self._last = self._last, reading
        if last is None or last.epoch != reading.epoch:
            return
        cut = reading.wal_bytes - last.wal_bytes
        kept = _COMPRESSION_BYTES / (_COMPRESSION_BYTES + cut)
        self._wal_bytes = kept * (self._wal_bytes + cut)
        self._entry_bytes = kept * (self._entry_bytes + reading.entry_bytes - last.entry_bytes)
        written = max(reading.wal_end - last.wal_end, 0) if last.wal_end else 0
        for steps in (self._recent, self._day):
            steps.add(ALL_COPIES * self.compressed(written), now)

    def compressed(self, wal_bytes: int) -> float:
        """Estimate the size of one copy of this WAL. The headers of small entries vanish when the line is full."""
        return wal_bytes * min(self._entry_bytes / self._wal_bytes, 1.0)
