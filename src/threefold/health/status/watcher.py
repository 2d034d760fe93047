"""Derives from the beacon of `threefold records watch` whether mass changes are watched, and the recent alerts."""

from __future__ import annotations

from dataclasses import dataclass
from datetime import datetime, timedelta
from typing import Final

from threefold.features.undo.alerts.beacon import BEACON_INTERVAL_S, Alert, WatchState
from threefold.health.status.seen import process_state
from threefold.kernel.errors import ThreefoldError
from threefold.kernel.output.words import duration

_SHOWN_FOR: Final = timedelta(hours=24)
_MAX_AGE_INTERVALS: Final = 2.5

WatchSeen = WatchState | ThreefoldError | None  # None: no watcher has run


@dataclass(frozen=True, slots=True)
class Watcher:
    """The state of the watcher as the status shows it, with its recent alerts.

    ``state`` is watching, behind, stopped, never started or unknown. ``alerts`` holds those of a day, the newest first.
    """

    state: str
    reason: str
    alerts: list[Alert]
    beacon: WatchState


def watcher_of(seen: WatchSeen, now: datetime) -> Watcher:
    beacon = seen if isinstance(seen, WatchState) else WatchState("")
    recent = [each for each in reversed(beacon.alerts) if now - datetime.fromisoformat(each.at) <= _SHOWN_FOR]
    return Watcher(*_condition(seen, now), recent, beacon)


def _condition(seen: WatchSeen, now: datetime) -> tuple[str, str]:
    """The watcher's state and its reason."""
    if seen is None:
        return "never started", ""
    if isinstance(seen, ThreefoldError):
        return "unknown", seen.message
    if seen.stopped or process_state(seen.machine, seen.pid) == "ended":
        return "stopped", "the watcher has ended"
    if (age := _age_s(seen.at, now)) > _MAX_AGE_INTERVALS * BEACON_INTERVAL_S + seen.idle_s:
        return "stopped", f"the watcher last reported {duration(age)} ago"
    if age < -_MAX_AGE_INTERVALS * BEACON_INTERVAL_S:
        return "unknown", "the watcher's clock is ahead of this machine's"
    if (
        seen.trouble
        or not seen.checked_at
        or _age_s(seen.checked_at, now) > _MAX_AGE_INTERVALS * BEACON_INTERVAL_S + seen.interval_s + seen.idle_s
    ):
        return "behind", seen.trouble or "the watcher has not reached the end of the log"
    return "watching", ""


def _age_s(at: str, now: datetime) -> float:
    return (now - datetime.fromisoformat(at)).total_seconds()
