"""The part of `threefold status` about mass changes: whether they are watched, and the recent alerts."""

from __future__ import annotations

import os
from dataclasses import asdict
from datetime import datetime, timedelta
from typing import Any, Final

from rich.markup import escape

from threefold.engine.undo.alerts.beacon import BEACON_INTERVAL_S, Alert, WatchState
from threefold.kernel.errors import ThreefoldError
from threefold.kernel.machine_id import this_machine
from threefold.kernel.words import duration, plural

_SHOWN_FOR: Final = timedelta(hours=24)
_MAX_SHOWN: Final = 3
_MAX_AGE_INTERVALS: Final = 2.5

WatchSeen = WatchState | ThreefoldError | None  # None: no watcher has run


def facts(seen: WatchSeen, now: datetime) -> dict[str, Any]:
    state, reason = _condition(seen, now)
    known = seen if isinstance(seen, WatchState) else WatchState("")
    watcher = {
        "state": state,
        "reason": reason,
        "checked_at": known.checked_at or None,
        "webhook_trouble": known.webhook_trouble,
    }
    return {"watcher": watcher, "alerts": [asdict(each) for each in _recent(seen, now)]}


def human(seen: WatchSeen, now: datetime) -> list[str]:
    alerts = _recent(seen, now)
    lines = [line for alert in alerts[:_MAX_SHOWN] for line in _alert_lines(alert)]
    if len(alerts) > _MAX_SHOWN:
        lines.append("There are more mass changes: threefold records changes --since 24h")
    if isinstance(seen, WatchState) and seen.webhook_trouble:
        pending = plural(sum(each.pending for each in seen.alerts), "alert")
        lines.append(f"[yellow]A receiver has not accepted {pending}:[/] {escape(seen.webhook_trouble)}")
    match _condition(seen, now):
        case "watching", _:
            return [*lines, f"Mass changes are watched{'' if alerts else ': no alert in the last 24 hours'}."]
        case "never started", _:
            return ["Mass changes are not watched. To be alerted: threefold records watch"]
        case "stopped", reason:
            return [
                *lines,
                f"[yellow]Mass changes are not watched:[/] {reason}.",
                "  [bold]hint:[/] start `threefold records watch`",
            ]
        case other:
            return [*lines, f"[yellow]New mass changes are unknown:[/] {escape(other[1])}"]


def _alert_lines(alert: Alert) -> list[str]:
    at = f"{datetime.fromisoformat(alert.at):%Y-%m-%d %H:%M:%S} UTC"
    details = filter(None, [*alert.summary.split("; "), *alert.marks, alert.command])
    return [f"[red]Mass change[/] at {at} in {escape(alert.database)}", *(f"  {escape(each)}" for each in details)]


def _recent(seen: WatchSeen, now: datetime) -> list[Alert]:
    """The newest first."""
    alerts = seen.alerts if isinstance(seen, WatchState) else []
    return [each for each in reversed(alerts) if now - datetime.fromisoformat(each.at) <= _SHOWN_FOR]


def _condition(seen: WatchSeen, now: datetime) -> tuple[str, str]:
    """The watcher's state and its reason."""
    if seen is None:
        return "never started", ""
    if isinstance(seen, ThreefoldError):
        return "unknown", seen.message
    if seen.stopped or _has_ended(seen):
        return "stopped", "the watcher has ended"
    if (age := _age_s(seen.at, now)) > _MAX_AGE_INTERVALS * BEACON_INTERVAL_S:
        return "stopped", f"the watcher last reported {duration(age)} ago"
    if age < -_MAX_AGE_INTERVALS * BEACON_INTERVAL_S:
        return "unknown", "the watcher's clock is ahead of this machine's"
    if (
        seen.trouble
        or not seen.checked_at
        or _age_s(seen.checked_at, now) > _MAX_AGE_INTERVALS * BEACON_INTERVAL_S + seen.interval_s
    ):
        return "behind", seen.trouble or "the watcher has not reached the end of the log"
    return "watching", ""


def _age_s(at: str, now: datetime) -> float:
    return (now - datetime.fromisoformat(at)).total_seconds()


def _has_ended(state: WatchState) -> bool:
    """Whether the watcher ran on this machine and its process is gone."""
    try:
        if state.machine == this_machine():
            os.kill(state.pid, 0)
    except OSError as error:
        return isinstance(error, ProcessLookupError)
    return False
