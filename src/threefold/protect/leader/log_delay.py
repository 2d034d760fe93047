"""Finds out why the log is behind the primary: the line is full, or too few stores answer. Logs when that changes."""

from __future__ import annotations

from dataclasses import replace
from typing import Final

from threefold.kernel.majority import QUORUM
from threefold.protect.leader.deployment import Deployment
from threefold.protect.leader.epoch import WAITING_S, Epoch
from threefold.protect.reports.leader_beacon import LeaderStatus
from threefold.protect.reports.line_meter import LineReading
from threefold.protect.reports.line_report import LineReport

_LOG_INTERVAL_S: Final = 60.0
# A fast line empties the leader's buffer within `WAITING_S`. It counts as full if the primary has more than this time.
_LONG_BACKLOG_S: Final = 5.0


class LogDelay:
    """Gives the leader's beacon its state, its reason and its report about the line, during one epoch."""

    def __init__(self, deps: Deployment, epoch: Epoch) -> None:
        self._deps = deps
        self._epoch = epoch
        self._was_full = False
        self._in_step_at = epoch.appender.settled  # the end of the log before the line became full
        self._lacks_stores = False
        self._line_logged_at: float | None = None

    def measure_line(self, wal_end: int) -> LineReport | None:
        """Report what waits for the line. ``wal_end`` is the primary's position, or 0 if that is unknown."""
        appender, stream = self._epoch.appender, self._epoch.stream
        now = self._deps.clock.monotonic()
        unsettled = max(wal_end, stream.received) - appender.settled
        self._was_full = self._is_full(unsettled)
        if not self._was_full:
            self._in_step_at = appender.settled
        for_failing_stores = sum(queue.waiting_bytes for queue in appender.queues.values() if queue.failures)
        reading = LineReading(
            epoch=self._epoch.number,
            wal_end=wal_end,
            unsettled_bytes=unsettled + self._in_awaited_segments(unsettled),
            is_full=self._was_full,
            rate=appender.line.rate,
            wal_bytes=appender.wal_bytes,
            entry_bytes=appender.entry_bytes,
            owed_bytes=0 if stream.stalled else max(appender.owed_bytes - for_failing_stores, 0),
        )
        line = self._deps.feed.line.report(reading, now)
        max_lag = self._deps.durability.max_lag
        if line is None or max_lag is None:
            return line
        # A commit also waits if its WAL finds no room in the leader's buffer.
        return replace(line, within_max_lag=stream.lag_s() <= max_lag and wal_end <= stream.received)

    def _in_awaited_segments(self, unsettled_bytes: int) -> int:
        """Estimate the WAL that also has to be sent as segments before the log catches up: only a few can wait."""
        postponed = (self._epoch.limits.segments_postponed + 1) * self._epoch.leadership.scope.segment_bytes
        room = max(self._in_step_at + postponed - self._epoch.appender.settled, 0)
        return max(unsettled_bytes - room, 0)

    def _is_full(self, unsettled_bytes: int) -> bool:
        """Decide whether the primary's WAL is late although two stores keep accepting it."""
        line, stream = self._epoch.appender.line, self._epoch.stream
        sends_the_last_entries = self._was_full and stream.moving()
        if not stream.connected or stream.spools or not (stream.waits_for_line or sends_the_last_entries):
            return False
        needs_s = QUORUM * self._deps.feed.line.compressed(unsettled_bytes) / line.rate
        return stream.oldest_waiting() > WAITING_S or needs_s > _LONG_BACKLOG_S

    def state(self, line: LineReport | None) -> tuple[str, str]:
        """Return the leader's state and its reason, given the result of `measure_line`."""
        epoch, stream = self._epoch, self._epoch.stream
        if line is not None and line.backlog:
            return "waiting-for-stores", line.text
        is_draining = not stream.connected and stream.waits_for_line
        if stream.oldest_waiting() <= WAITING_S or (is_draining and not stream.spools):
            return "streaming" if stream.connected else "waiting-for-primary", epoch.reason
        silent = [f"{name}: {queue.reason}" for name, queue in epoch.appender.queues.items() if queue.reason]
        reason = "; ".join(silent) or "the stores take long to answer"
        return "spooling" if stream.spools else "waiting-for-stores", reason

    def log(self, status: LeaderStatus) -> None:
        """Log the begin and the end of a delay, and the progress on a full line."""
        report, now = self._deps.report, self._deps.clock.monotonic()
        lacks_stores = status.state == "waiting-for-stores" and not status.waits_for_line
        if lacks_stores and not self._lacks_stores:
            report("commits wait: too few stores answer", level="error", reason=status.reason)
        elif self._lacks_stores and not lacks_stores and status.state != "spooling":
            report("two stores answer again: commits go on")
        self._lacks_stores = lacks_stores
        if status.waits_for_line:
            if self._line_logged_at is None or now - self._line_logged_at >= _LOG_INTERVAL_S:
                report("the log is behind", level="warning", reason=status.reason)
                self._line_logged_at = now
        elif self._line_logged_at is not None and status.state == "streaming":
            report("the log has caught up")
            self._line_logged_at = None
