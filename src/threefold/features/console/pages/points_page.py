"""The page of the recovery points: periods, events and the rate of change on a time axis.

The axis is loaded twice: from listings first, and then with what the log shows. Positions are percent of its width.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from datetime import datetime, timedelta
from typing import Final
from urllib.parse import urlencode

from starlette.responses import Response

from threefold.features.console.console_visit import SYSTEM, Visit, route
from threefold.features.console.recovered_copies import copies_of
from threefold.features.undo.watcher_beacon import read_state
from threefold.kernel.errors import ThreefoldError
from threefold.kernel.output.words import size
from threefold.kernel.parsing.time_text import iso
from threefold.protect.components import Components, journal_of
from threefold.recover.before.first_questions import points_of_all_parts
from threefold.recover.before.log_activity import ActivityReader, LogActivity, Written
from threefold.recover.before.recovery_points import RecoveryPeriod, RecoveryPoints, periods_of
from threefold.recover.plan.recovery_log import opened_log
from threefold.recover.plan.replay_plan import time_target
from threefold.storage.vault.manifest import Summary

RANGES: Final = {
    "hour": ("Hour", timedelta(hours=1)),
    "day": ("Day", timedelta(days=1)),
    "week": ("Week", timedelta(weeks=1)),
    "all": ("All", None),
}
BARS: Final = 96
_MIN_LENGTH: Final = timedelta(minutes=1)
_MARGIN: Final = 0.05

_AROUND_A_CHANGE = timedelta(minutes=1)


@dataclass(frozen=True, slots=True)
class AxisMarker:
    """A marker on the time axis of the recovery points.

    ``kind`` is snapshot, single, unusable, restore-point, switch or mass-change. ``link`` is a path below the
    system's overview.
    """

    at: datetime
    kind: str
    text: str
    link: str = ""
    link_text: str = ""


@dataclass(frozen=True, slots=True)
class Axis:
    since: datetime
    until: datetime

    @classmethod
    def of(cls, name: str, times: Iterable[datetime], now: datetime) -> Axis:
        """Build the time axis for the range ``name``, ending ``now``. The range "all" includes all ``times``."""
        length = RANGES[name][1] or max((now - min(times, default=now)) * (1 + _MARGIN), _MIN_LENGTH)
        return cls(now - length, now)

    @property
    def bar_seconds(self) -> float:
        return (self.until - self.since).total_seconds() / BARS

    def x(self, at: datetime) -> float:
        return round(100 * min(max((at - self.since) / (self.until - self.since), 0), 1), 3)

    def periods(self, periods: Sequence[RecoveryPeriod]) -> list[RecoveryPeriod]:
        """The visible periods, cut to the axis."""
        cut = (replace(each, since=max(each.since, self.since), until=min(each.until, self.until)) for each in periods)
        return [each for each in cut if each.since < each.until]

    def events(self, events: Iterable[AxisMarker]) -> list[AxisMarker]:
        """The newest first. An event from a clock that is ahead is kept."""
        return sorted((each for each in events if each.at >= self.since), key=lambda each: each.at, reverse=True)

    def bars(self, written: Iterable[Written]) -> list[float]:
        """The bytes in each of `BARS` equal intervals. A period's bytes are spread evenly."""
        bars = [0.0] * BARS
        for each in written:
            first, last = ((at - self.since).total_seconds() / self.bar_seconds for at in (each.since, each.until))
            if first == last and first >= 0:
                bars[min(int(first), BARS - 1)] += each.size
            elif first < last:
                for bar in range(max(int(first), 0), min(int(last) + 1, BARS)):
                    bars[bar] += each.size * max(min(last, bar + 1) - max(first, bar), 0) / (last - first)
        return bars


async def _page(visit: Visit) -> Response:
    return visit.page("points.html", ranges=RANGES, chosen=_range(visit), copies=copies_of(visit))


async def _axis(visit: Visit) -> Response:
    unknown: list[str] = []
    now, activity = visit.console.clock.now(), None
    async with visit.system.parts() as parts:
        all_parts, switches, changes = await asyncio.gather(
            points_of_all_parts(parts),
            _unless_unknown("switches", _switches(parts), unknown),
            _unless_unknown("mass changes", _mass_changes(parts), unknown),
        )
        newest, events = all_parts[-1], [*_snapshots(all_parts), *switches, *changes]
        axis = Axis.of(_range(visit), (each.at for each in events), now)
        if "log" in visit.request.query_params:
            activity = await _activity(visit, parts, newest, axis, unknown)
    may_lack = list(filter(None, [*newest.declared, newest.doubt]))
    notes = [*unknown, *newest.catalogue.notes, *(newest.extent.notes if newest.extent else ())]
    return visit.page(
        "points_axis.html",
        axis=axis,
        chosen=_range(visit),
        periods=axis.periods(periods_of(all_parts)),
        events=axis.events([*events, *_restore_points(activity)]),
        activity=activity,
        kept=_kept_copies(all_parts),
        newest=newest,
        may_lack=may_lack,
        notes=[each for each in notes if each not in may_lack],
    )


def _range(visit: Visit) -> str:
    name = visit.request.query_params.get("range", "")
    return name if name in RANGES else "all"


async def _unless_unknown(what: str, events: Awaitable[list[AxisMarker]], unknown: list[str]) -> list[AxisMarker]:
    try:
        return await events
    except ThreefoldError as error:
        unknown.append(f"the {what} are unknown: {error.message}")
        return []


async def _activity(
    visit: Visit, parts: Components, points: RecoveryPoints, axis: Axis, unknown: list[str]
) -> LogActivity:
    if points.extent is None or not points.usable:
        return LogActivity()
    log = opened_log(parts.stores, parts.keyring, parts.clock, lambda _: None, points.extent)
    reader = visit.console.kept(ActivityReader, visit.system_name, ActivityReader)
    try:
        return await reader.read(log, points.usable, axis.since)
    except ThreefoldError as error:
        unknown.append(f"the rate of change and the restore points are unknown: {error.message}")
        return LogActivity()


def _snapshots(all_parts: Sequence[RecoveryPoints]) -> Iterator[AxisMarker]:
    for each in all_parts[-1].catalogue.summaries:
        if why := _unusable(all_parts, each):
            yield AxisMarker(each.stopped, "unusable", f"Snapshot, not usable: {why}")
        else:
            damage = ", with damaged pages" if each.damaged_pages else ""
            kind, title = ("single", "Single moment") if each.is_single else ("snapshot", "Snapshot")
            yield AxisMarker(each.stopped, kind, f"{title} of {size(each.size)}{damage}")


def _unusable(all_parts: Sequence[RecoveryPoints], snapshot: Summary) -> str:
    """Return why a snapshot cannot be recovered, or ""."""
    return next(filter(None, (points.unusable(snapshot) for points in all_parts)), "")


def _kept_copies(all_parts: Sequence[RecoveryPoints]) -> list[dict[str, object]]:
    """Describe the single moments and the pinned snapshots, the newest first, each with its target for a recovery."""
    catalogue = all_parts[-1].catalogue
    found: list[dict[str, object]] = []
    for each in reversed(catalogue.summaries):
        pins = catalogue.records.names_of(each.id)
        if pins or each.is_single:
            target = f"pin:{pins[0]}" if pins else iso(each.stopped)
            facts = {"snapshot": each, "at": time_target(each.stopped), "unusable": _unusable(all_parts, each)}
            found.append({**facts, "pins": pins, "to": target})
    return found


def _restore_points(activity: LogActivity | None) -> Iterator[AxisMarker]:
    """A name can repeat, so the link has the position."""
    for each in activity.restore_points if activity else ():
        link = f"/actions/recover?{urlencode({'to': str(each.end)})}"
        name = each.name.decode(errors="replace")
        yield AxisMarker(each.at, "restore-point", f"Restore point {name}", link, "Recover a copy")


async def _switches(parts: Components) -> list[AxisMarker]:
    return [
        AxisMarker(
            datetime.fromisoformat(each.order.at),
            "switch",
            f"Switch from {each.source} to {each.target}",
            "/sites",
            "Show the sites",
        )
        for each in (await journal_of(parts).read()).all
        if each.took_over
    ]


async def _mass_changes(parts: Components) -> list[AxisMarker]:
    state, events = await read_state(parts.stores, parts.keyring), []
    for alert in state.alerts if state else ():
        at = datetime.fromisoformat(alert.at)
        query = urlencode({"since": iso(at - _AROUND_A_CHANGE), "until": iso(at + _AROUND_A_CHANGE)})
        events.append(AxisMarker(at, "mass-change", f"Mass change: {alert.summary}", f"/records?{query}", "Undo"))
    return events


ROUTES = [route(f"{SYSTEM}/points", _page), route(f"{SYSTEM}/points/axis", _axis)]
