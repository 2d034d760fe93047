"""Says what a recovery cannot prove: that no commit was confirmed after its end, or without its files."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from datetime import datetime
from itertools import pairwise
from typing import Final

from threefold.kernel.errors import Damaged, Unavailable
from threefold.kernel.lsn import Lsn
from threefold.kernel.output.notes import Doubt, FilesDoubt, InResult
from threefold.postgres.wal.timeline import parse_history
from threefold.protect.production.recovery_marks import recoveries_in
from threefold.protect.reports.lost_commits import marked
from threefold.recover.plan.recovery_log import LogExtent
from threefold.recover.plan.targets import Latest, Time
from threefold.recover.point.point_search import PointSearch
from threefold.recover.point.protected_server import LeaderReport
from threefold.recover.wal.stop_point import StopPoint
from threefold.storage.quorum.declarations import Declared
from threefold.storage.quorum.degraded import DRAINED, concerns
from threefold.storage.quorum.history import EarlierPart
from threefold.storage.quorum.period_keys import PERIODS, place_of
from threefold.storage.quorum.recovery_reader import Extent

_MIN_WAIT_S: Final = 5.0  # the shortest max_wait: no period can have begun within this time of a leader's report
_READ_PERIODS: Final = 3


async def note_guard(search: PointSearch, extent: LogExtent, stop: StopPoint) -> None:
    """Tell the user if the guard may have confirmed commits that this recovery lacks, or whose files it lacks.

    The guard confirms commits without the stores after they have waited for ``max_wait``. A period of the guard that is
    still open at the log's end needs no note here, because reading the log has noted it.
    """
    if not isinstance(extent, Extent) or extent.declared is None:
        return
    if not isinstance(search.target, Latest):
        declared = await extent.declared.completed()
        lost = lost_period(extent, declared, stop, search.target.at) if isinstance(search.target, Time) else ""
        parts = search.newest.extent.earlier if search.newest else ()
        doubt = lost or await _within_period(declared, extent, stop, parts)
    elif upgraded := await _upgraded_period(extent, extent.declared, stop.last_commit):
        doubt = upgraded
        search.has_limit = True
    elif search.protected is not None and (extent.declared.limited or not extent.declared.complete):
        leads_another = search.chosen is not None and search.chosen.is_earlier_history
        leader = None if leads_another else await search.protected.last_report()
        doubt = await limit_doubt(extent, stop.last_commit, leader, search.vault.clock.now())
        search.has_limit = bool(doubt)
    else:
        doubt = ""
    if doubt:
        search.progress.note(doubt)


async def _upgraded_period(extent: Extent, declared: Declared, last: datetime | None) -> str:
    """Return a warning if work went on after the ``last`` commit, in an upgraded cluster that was not accepted."""
    for key in declared.active(PERIODS):
        place = place_of(key)
        if place is None or place.system in extent.systems:
            continue
        with suppress(Damaged, Unavailable):
            period = await declared.read(key)
            # The period's time has whole seconds. After an earlier one, the old cluster was started again.
            if last is None or datetime.fromisoformat(period.at) >= last.replace(microsecond=0):
                reason = (
                    f"PostgreSQL on {period.host} was upgraded, and work went on in the new cluster since "
                    f"{period.moment}, before it was accepted"
                )
                return Doubt(f"saves may be missing: {reason}").because(reason)
    return ""


async def limit_doubt(extent: Extent, last: datetime | None, leader: LeaderReport | None, now: datetime) -> str:
    """Return a warning if ``max_wait`` may have let commits be confirmed after the log's end, or else "".

    This applies although the stores show no period of the guard: a site that is cut off looks like a lost one, and
    cannot declare that it goes on. There is no doubt if the ``leader`` has just reported that it streams. ``last`` is
    the time of the log's last commit.
    """
    streams = leader is not None and leader.streaming and abs((now - leader.at).total_seconds()) <= _MIN_WAIT_S
    if extent.declared is None or streams:
        return ""
    declared = await extent.declared.completed()
    after = _last_stored(last, extent.end)
    if declared.limited:
        return InResult(
            f"saves after {after} may be missing: [system] max_wait lets work go on without the stores, and they "
            "cannot show whether it did"
        )
    if declared.complete:
        return ""
    doubt = Doubt(f"unknown whether a guard confirmed saves after {after}: too few stores answer")
    return doubt.because("too few stores answer to show whether work went on without them")


def lost_period(extent: LogExtent, declared: Declared, stop: StopPoint, at: datetime) -> str:
    """Return a warning if the time ``at`` is between a server's last stored commit and its replacement, or else "".

    The successor's commits make the log seem complete for that time. But the old server may have worked on without the
    stores, if its commits did not have to wait for them.
    """
    history_file = extent.history_files.get(extent.timeline)
    history = parse_history(extent.timeline, history_file)
    recoveries = {each.timeline: each for each in recoveries_in(extent.timeline, history_file)}
    successors = dict(pairwise([*(each.timeline for each in history.switches), history.timeline]))
    for switch in stop.passed(history):
        recovery = recoveries.get(successors[switch.timeline])
        if recovery and recovery.made_at <= at:
            continue
        if declared.had_guard:
            reason = "[system] max_wait let its work go on without the stores, and they cannot show whether it did"
        elif recovery and recovery.confirmed_early:
            reason = "its saves did not wait for the stores, or its protection was stopped"
        elif not declared.complete:
            reason = "too few stores answer to show whether its work went on without them"
        else:
            continue
        return Doubt(
            f"saves after {_last_stored(stop.last_commit, switch.at)} may be missing at this moment: the log of the "
            f"server of that time ends there, and {reason}"
        ).because(f"the log of the server of that time ends there, and {reason}")
    return ""


def _last_stored(last: datetime | None, end: Lsn) -> str:
    """Describe the end of a server's log by its position, and by the time of its ``last`` commit if there is one."""
    return f"{last:%Y-%m-%d %H:%M:%S} UTC ({end})" if last else str(end)


def is_of_other_history(ended_at: datetime, part: int, earlier: Sequence[EarlierPart]) -> bool:
    """Decide whether a period that ended at this time is another server's than that of a part of the log.

    A clone has the timeline and the positions of its original. So only the time tells their periods apart: they
    end on different sides of the end of a part whose WAL the next primary lacked.
    """
    return any((part <= each.number) != (ended_at <= datetime.fromisoformat(each.ended)) for each in marked(earlier))


async def _within_period(
    declared: Declared, extent: LogExtent, stop: StopPoint, parts: Sequence[EarlierPart] = ()
) -> str:
    """Return a warning if the recovery stops within a period in which the guard stood in, or else "".

    In such a period, a commit can be confirmed before its file is stored. So a database that is recovered to that
    moment can refer to missing files. Only the last few ended periods that began before ``stop`` are read. ``parts``
    are those before the log's newest part.
    """
    system = extent.system_identifier
    places = {key: place for key in declared.holders if (place := place_of(key))}
    earlier = [key for key, at in places.items() if at[:2] == (system, stop.timeline) and at.start < stop.end]
    for key in declared.active():
        if key in earlier and not concerns(key, system, extent.timeline):
            return FilesDoubt(
                f"this moment is in a period in which work went on unprotected, from {places[key].start} until the "
                "server was replaced: files that were saved in it may be missing"
            )
    for key in sorted((each for each in earlier if each.endswith(DRAINED)), reverse=True)[:_READ_PERIODS]:
        with suppress(Damaged, Unavailable):
            ended = await declared.read(key)
            is_own = not is_of_other_history(datetime.fromisoformat(ended.at), extent.part, parts)
            if is_own and (ended.end or 0) > stop.end:
                return FilesDoubt(
                    f"this moment is in a period in which work went on unprotected, from {ended.start} until "
                    f"{ended.moment}: files that were saved in it may be missing, as they were stored later"
                )
    return ""


def single_store_note(only: str, end: Lsn) -> str:
    """Return the note that says what a recovery from the single store ``only`` cannot prove.

    A store that was behind looks complete by itself. An entry that only this store has may come from a fenced writer.
    """
    return Doubt(
        f"only {only} was read. It has the log without a gap up to {end}, and every byte that is used is verified. It "
        f"cannot prove that the log ends there: changes that were confirmed while {only} was behind are only on the "
        "other two stores, and its last changes may never have been confirmed"
    ).because(f"only {only} was read, and it may have been behind the other stores")
