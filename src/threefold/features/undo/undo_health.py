"""What the undo of records adds to the health of a system: whether mass changes are watched, and their alerts.

The state comes from the beacon of `threefold records watch`. The undo's reader of the WAL also counts lost commits.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping, Sequence
from dataclasses import asdict, dataclass, replace
from datetime import datetime, timedelta
from typing import TYPE_CHECKING, Final

from threefold.features.undo.watcher_beacon import BEACON_INTERVAL_S, Alert, WatchState, read_state
from threefold.health.alerts.channels import Channel, deliver
from threefold.health.alerts.messages import Message
from threefold.health.facts.fact_cache import Fact, StoredFact
from threefold.health.facts.store_access import StoreAccess
from threefold.health.health_feature import HealthFeature
from threefold.health.status.status_lines import LineScope, StatusLine, Tone
from threefold.kernel.clock import Clock
from threefold.kernel.errors import ThreefoldError
from threefold.kernel.machine.machine_id import process_state
from threefold.kernel.output.words import duration, plural
from threefold.protect.primary.active_site import PrimaryAddress
from threefold.protect.production.succession import Succession
from threefold.protect.reports.leader_beacon import LeaderStatus
from threefold.protect.reports.lost_commits import LossCount
from threefold.storage.quorum.history import EarlierPart

if TYPE_CHECKING:  # the monitor does not load the status
    from threefold.health.status.system_status import SystemStatus

_MAX_ALERTS: Final = 3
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

    def seen_by(self, leader: LeaderStatus | None) -> Watcher:
        """Take the undo out of the alerts if the log has a new part that the watcher has not reached."""
        if leader is None or leader.part <= self.beacon.part:
            return self
        return replace(self, alerts=[alert.of_earlier_part() for alert in self.alerts])


def watcher_of(seen: WatchSeen, now: datetime) -> Watcher:
    beacon = seen if isinstance(seen, WatchState) else WatchState("")
    recent = [each for each in reversed(beacon.alerts) if now - datetime.fromisoformat(each.at) <= _SHOWN_FOR]
    return Watcher(*_condition(seen, now), recent, beacon)


async def _read_watcher(access: StoreAccess) -> Watcher:
    return watcher_of(await read_state(access.stores, access.keyring), access.clock.now())


WATCHER: Final[StoredFact[Watcher]] = Fact(
    name="watcher", read=_read_watcher, after_error=lambda error: Watcher("unknown", error.message, [], WatchState(""))
)


class UndoHealth(HealthFeature):
    late_facts = (WATCHER,)
    json_after = "hosts"

    def json_fields(self, whole: SystemStatus) -> dict[str, object]:
        watcher = whole.detail(Watcher).seen_by(whole.protection.leader)
        record = {
            "state": watcher.state,
            "reason": watcher.reason,
            "checked_at": watcher.beacon.checked_at or None,
            "webhook_trouble": watcher.beacon.webhook_trouble,
        }
        return {"watcher": record, "alerts": [asdict(each) for each in watcher.alerts]}

    def closing_lines(self, whole: SystemStatus, scope: LineScope) -> list[StatusLine]:
        watcher = whole.detail(Watcher).seen_by(whole.protection.leader)
        changes = _mass_change_lines(watcher)
        if not scope.is_brief:
            return [*changes, *watcher_lines(watcher)]
        may_be_starting = not scope.with_routine and not watcher.beacon.trouble
        if scope.stores_fail or scope.service_fails or may_be_starting:
            return changes
        return [*changes, *(each for each in watcher_lines(watcher) if each.tone is not Tone.GOOD)]


class WalLossCounting:
    """The `LossCounting` of the core. Its code is loaded only after a loss."""

    async def of_part(
        self, access: StoreAccess, part: EarlierPart, later: Sequence[int], conninfo: Callable[[], str]
    ) -> LossCount:
        from threefold.features.undo.losses.count import LossCounter  # noqa: PLC0415 - only after a loss

        return await LossCounter(access.stores, access.keyring, access.clock).count(part, later, conninfo)

    async def on_primary(
        self, primary: PrimaryAddress, by: Succession, access: StoreAccess | None, clock: Clock
    ) -> LossCount:
        from threefold.features.undo.losses import count  # noqa: PLC0415 - only on a replaced site

        if access is None:
            return await count.count_after_succession(primary, by, clock)
        return await count.count_unstored(primary, by, access.stores, access.keyring, clock)


def watcher_lines(watcher: Watcher) -> list[StatusLine]:
    """Whether mass changes are watched and their alerts delivered."""
    if watcher.state == "never started":
        return [StatusLine(Tone.UNKNOWN, "Mass changes of records are not watched: threefold records watch")]
    lines = []
    if trouble := watcher.beacon.webhook_trouble:
        pending = plural(sum(each.pending for each in watcher.beacon.alerts), "alert")
        lines.append(StatusLine(Tone.WARNING, trouble, f"A receiver has not accepted {pending}:"))
    if watcher.state == "watching":
        quiet = "" if watcher.alerts else ": no alert in the last 24 hours"
        return [*lines, StatusLine(Tone.GOOD, f"Mass changes are watched{quiet}.")]
    if watcher.state == "stopped":
        hint = "start `threefold records watch`"
        return [
            *lines,
            StatusLine(Tone.WARNING, f"{watcher.reason}.", "Mass changes of records are not watched:", hint),
        ]
    return [*lines, StatusLine(Tone.UNKNOWN, watcher.reason, "New mass changes are unknown:")]


def _mass_change_lines(watcher: Watcher) -> list[StatusLine]:
    """Describe the newest mass changes of the last day."""
    lines = [_alert_line(each) for each in watcher.alerts[:_MAX_ALERTS]]
    if len(watcher.alerts) > _MAX_ALERTS:
        lines.append(StatusLine(Tone.UNKNOWN, "There are more mass changes: threefold records changes --since 24h"))
    return lines


def _alert_line(alert: Alert) -> StatusLine:
    details = tuple(filter(None, [*alert.summary.split("; "), *alert.marks, alert.command]))
    return StatusLine(Tone.BAD, f"at {_time_of(alert)} in {alert.database}", "Mass change", details=details)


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


class MassChangeSender:
    """Sends the watcher's alerts to all channels. A retry skips the channels that have accepted the alert."""

    def __init__(self, system: str, channels: Mapping[str, Channel]) -> None:
        self._system = system
        self._channels = channels
        self._pending: dict[str, list[str]] = {}

    async def send(self, alert: Alert, now: datetime) -> str:
        message = mass_change_message(self._system, alert)
        names = self._pending.pop(alert.id, list(self._channels))
        results = await asyncio.gather(*(deliver(self._channels[name], message, now) for name in names))
        failed = {name: reason for name, reason in zip(names, results, strict=True) if reason}
        if failed:
            self._pending[alert.id] = list(failed)
        return "; ".join(reason if name == "webhook" else f"{name}: {reason}" for name, reason in failed.items())


def mass_change_message(system: str, alert: Alert) -> Message:
    facts = asdict(alert)
    del facts["pending"]
    subject = f"{system}: mass change in database {alert.database}"
    text = f"{subject} at {_time_of(alert)}. {alert.summary}."
    text += "".join(f" {mark.capitalize()}." for mark in alert.marks)
    if alert.command:
        text += f" To preview its undo: `{alert.command}`"
    return Message(alert.id, "mass_change", system, subject, text, facts)


def _time_of(alert: Alert) -> str:
    return f"{datetime.fromisoformat(alert.at):%Y-%m-%d %H:%M:%S} UTC"
