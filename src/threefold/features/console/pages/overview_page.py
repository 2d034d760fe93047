"""The overview of one system, and its state in the frame of every page.

The charts of the commit wait and the lag come from the history in the leader's beacon.

The list of the systems shows the same four facts: the data at risk, the last snapshot, the time to recover and the last
drill.
"""

from __future__ import annotations

from contextlib import suppress
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from typing import Any, Final

from starlette.responses import Response

from threefold.features.console.console_visit import SYSTEM, Visit, route
from threefold.features.console.console_words import uncommon_terms
from threefold.features.console.next_action import offers_for, seems_lost, with_cause_first
from threefold.features.console.pages.overview_flow import milliseconds, picture_of
from threefold.features.console.shown_systems import ShownSystem
from threefold.features.drill.drill_health import DrillStatus, drill_lines
from threefold.features.failover import failover_health
from threefold.features.registered import FEATURES
from threefold.features.undo.undo_health import Watcher, watcher_lines, watcher_of
from threefold.health.facts.fact_table import Snapshots
from threefold.health.status import status_words
from threefold.health.status.recovery_outlook import basis, long_log, outlook_by_leader
from threefold.health.status.setup_list import setup_list
from threefold.health.status.status_lines import SetupItem, Tone
from threefold.health.status.system_status import ProtectionStatus
from threefold.kernel.errors import ThreefoldError
from threefold.kernel.output.remedy import Remedy, steps_of
from threefold.kernel.output.words import duration
from threefold.protect.reports.wait_history import STEP_S, WaitHistory
from threefold.recover.estimate.estimate import about

HEIGHT: Final = 100
_SPANS: Final = (15, 30, 60, 90)  # in steps; a chart has the shortest one that holds the history
_MIN_BAR: Final = 3
_MIN_WAIT_SCALE_S: Final = 0.001
_MIN_LAG_SCALE_S: Final = 1.0

_PAGE_WAIT_S: Final = 0.75  # then the page appears without the state, and console.js asks for it
_DETAILS_WAIT_S: Final = 0.1
_MAX_CHANGES: Final = 5


@dataclass(frozen=True, slots=True)
class OverviewFact:
    """One key figure on the overview page.

    ``value`` is a few words, ``note`` a message, and ``at`` the moment that the value is about.
    """

    value: str
    tone: Tone
    note: str = ""
    at: datetime | None = None


UNKNOWN: Final = OverviewFact("unknown", Tone.UNKNOWN)


def rpo(status: ProtectionStatus) -> OverviewFact:
    if status.assessment.goes_on:
        return OverviewFact("new work", Tone.BAD, status_words.rpo_text(status))
    whole = status.assessment.protected and not status.applications
    text = status_words.rpo_text(status) if whole else status_words.database_rpo_text(status)
    if text == status_words.UNKNOWN_RPO:
        return OverviewFact("unknown", Tone.UNKNOWN, "it cannot be measured in this state")
    value, _, note = text.replace("; ", ": ").partition(": ")
    value = "0 s" if value == "0" else value
    if whole or not (status.files or status.applications or status.leaves_out_files):
        return OverviewFact(value, Tone.GOOD if whole else Tone.WARNING, note)
    files = [f"files {each.wanted.name}: {status_words.files_rpo_text(each)}" for each in status.files]
    lost = ["its files would be lost"] if status.applications else [status_words.LEFT_OUT_RPO] * status.leaves_out_files
    return OverviewFact(f"database: {value}", Tone.WARNING, "; ".join(filter(None, [note, *files, *lost])))


def last_snapshot(snapshots: Snapshots | ThreefoldError | None, status: ProtectionStatus) -> OverviewFact:
    if not isinstance(snapshots, Snapshots):
        return OverviewFact("unknown", Tone.UNKNOWN, snapshots.message) if snapshots else UNKNOWN
    if not snapshots.times:
        return OverviewFact("none", Tone.WARNING, "no recovery is possible without one")
    at = datetime.fromtimestamp(max(snapshots.times), UTC)
    return OverviewFact(_ago(at, status.at), Tone.GOOD, at=at)


def recovery_time(
    snapshots: Snapshots | ThreefoldError | None, status: ProtectionStatus, max_replay_s: float | None
) -> OverviewFact:
    """Estimate a recovery from the stores. The note has the sizes and the rates."""
    if not isinstance(snapshots, Snapshots):
        return UNKNOWN
    if (outlook := outlook_by_leader(status, snapshots.summaries, max_replay_s)) is None:
        return OverviewFact(
            "unknown", Tone.UNKNOWN, "an estimate needs a snapshot and a report of the protection service"
        )
    note = " ".join(filter(None, [long_log(outlook), "From the stores:", *basis(outlook)])).removesuffix(".")
    return OverviewFact(about(outlook.seconds.total), Tone.WARNING if outlook.log_too_long else Tone.GOOD, note)


def last_drill(status: ProtectionStatus) -> OverviewFact:
    if (drills := status.detail(DrillStatus)) is None:
        return UNKNOWN
    passed = drills.history.passed
    if drills.faults:
        return OverviewFact("failed" if drills.history.failed else "overdue", Tone.WARNING, drills.faults[0].text)
    if passed is None:
        return OverviewFact("none", Tone.UNKNOWN, "no drill has passed yet")
    return OverviewFact(_ago(passed.began, status.at), Tone.GOOD, str(drill_lines(drills)[0]))


def _ago(at: datetime, now: datetime) -> str:
    minutes = (now - at).total_seconds() // 60
    return f"{duration(60 * minutes)} ago" if minutes > 0 else "just now"


@dataclass(frozen=True, slots=True)
class Chart:
    """A bar chart over time on the overview page.

    ``bars`` holds the step and height of each value, and ``gaps`` the steps that no DRaaS server has measured.
    """

    title: str
    meaning: str
    summary: str
    span: str
    steps: int
    bars: tuple[tuple[int, int], ...]
    gaps: tuple[int, ...]


def charts_of(history: WaitHistory, now: float) -> tuple[Chart, ...]:
    """Build the overview's charts of waits and lags. There are none without a value of the last hours."""
    waits, lags = history.waits_s(now), history.lags_s(now)
    first = next((step for step, lag in enumerate(lags) if lag is not None), None)
    if first is None:
        return ()
    steps = next(span for span in _SPANS if span >= len(lags) - first)
    start = len(lags) - steps
    # The newest step begins before its first beacon.
    gaps = tuple(step - start for step in range(first, len(lags) - 1) if lags[step] is None)

    def chart(title: str, meaning: str, values: list[float | None], min_scale_s: float, empty: str) -> Chart:
        known = {step: value for step, value in enumerate(values[start:]) if value is not None}
        highest = max(known.values(), default=0.0)
        scale = HEIGHT / max(highest, min_scale_s)
        bars = tuple((step, max(round(value * scale), _MIN_BAR)) for step, value in known.items())
        summary = f"last {milliseconds(known[max(known)])}, highest {milliseconds(highest)}" if known else empty
        return Chart(title, meaning, summary, duration(steps * STEP_S), steps, bars, gaps)

    return (
        chart("Wait of a save", "Mean time until two stores have a change", waits, _MIN_WAIT_SCALE_S, "no saves"),
        chart("Lag", "Age of the oldest change that is not on two stores", lags, _MIN_LAG_SCALE_S, ""),
    )


@dataclass(frozen=True, slots=True)
class FromSettings:
    """What the overview takes from the settings. The defaults are for settings that cannot be read."""

    site_names: tuple[str, ...] = ()
    guard_allowed: bool = False
    setup: tuple[SetupItem, ...] = ()
    max_replay_s: float | None = None


async def _overview(visit: Visit) -> Response:
    return visit.page("overview.html", **await _context(visit.system, _PAGE_WAIT_S))


async def _live(visit: Visit) -> Response:
    return visit.page("overview_live.html", **await _context(visit.system, None))


async def _state(visit: Visit) -> Response:
    status = await visit.system.measure()
    return visit.page("state.html", status=status, headline=status and status_words.headline(status))


async def _context(system: ShownSystem, wait_s: float | None) -> dict[str, Any]:
    status = await system.measure(wait_s)
    if status is None:
        return {"status": None}
    await system.read_details(watcher=True, wait_s=_DETAILS_WAIT_S)
    given = FromSettings()
    with suppress(ThreefoldError):  # the status reports it
        settings = system.settings
        setup = tuple(setup_list(settings, status, FEATURES, system.config.absolute()))
        sites = tuple(each.name for each in settings.sites())
        given = FromSettings(sites, not settings.needs_unlimited_wait, setup, settings.snapshot.max_replay_s)
    return context_of(status, given, system.snapshots.value, system.watcher.value)


def context_of(
    status: ProtectionStatus,
    given: FromSettings,
    snapshots: Snapshots | ThreefoldError | None,
    watcher: Watcher | ThreefoldError | None,
) -> dict[str, Any]:
    """Collect what the overview shows. ``snapshots`` and ``watcher`` are None until they are read."""
    status = with_cause_first(status)
    watcher = watcher_of(watcher, status.at) if isinstance(watcher, ThreefoldError) else watcher
    history, sites, headline = status.leader and status.leader.history, status.sites, status_words.headline(status)
    decisions = [
        line for agent in failover_health.reporting(sites).values() for line in failover_health.decision_lines(agent)
    ]
    return {
        "status": status,
        "headline": headline,
        "explained": uncommon_terms(headline.text),
        "way_out": _way_out(headline.way_out),
        "remarks": status_words.files_remarks(status),
        "claims": status.assessment.holds,
        "offers": offers_for(status, guard_allowed=given.guard_allowed),
        "seems_lost": seems_lost(status),
        "setup": given.setup,
        "notes": [*decisions, *failover_health.switch_lines(sites), *failover_health.former_lines(sites)],
        "since": [_start(status.at, each.since_s) for each in status.assessment.reasons],
        "picture": picture_of(status, given.site_names) if status.stores else None,
        "rpo": rpo(status),
        "snapshot": last_snapshot(snapshots, status),
        "recovery": recovery_time(snapshots, status, given.max_replay_s),
        "drill": last_drill(status),
        "charts": charts_of(history, status.at.timestamp()) if history else (),
        "changes": [(each, _around(each.at)) for each in watcher.seen_by(status.leader).alerts[:_MAX_CHANGES]]
        if watcher
        else [],
        "watcher_lines": watcher_lines(watcher) if watcher else [],
    }


def _way_out(way_out: str) -> list[tuple[str, str]]:
    """Split each step into its words and what follows their colon: its command, which is empty if it has none."""
    steps: list[tuple[str, str]] = []
    for step in steps_of(way_out):
        words, _, rest = step.parts[0].partition(": ")
        steps.append((words, Remedy(rest, *step.parts[1:])))
    return steps


def _start(now: datetime, since_s: float | None) -> datetime | None:
    return None if since_s is None else (now - timedelta(seconds=since_s)).replace(microsecond=0)


def _around(at: str) -> dict[str, str]:
    """The query with which the records page lists a mass change."""
    moment, margin = datetime.fromisoformat(at), timedelta(minutes=1)
    return {"since": (moment - margin).isoformat(), "until": (moment + margin).isoformat()}


ROUTES = [route(SYSTEM, _overview), route(f"{SYSTEM}/overview", _live), route(f"{SYSTEM}/state", _state)]
