"""Applies the estimate to a system as it is now, for `threefold status`, the console and the metrics. Pure.

It also decides when the log since the newest snapshot needs another snapshot, for [snapshot] max_replay. A snapshot is
wanted when the replay of that log would take longer than the limit. A bulk import can write so much log again and
again, also while the snapshot runs. So a pause follows each snapshot that ends a log above the limit, and each failed
attempt:

- It is the limit itself, doubled for each further one of the last day, up to four hours. With the default limit, a
  load that never ends gets eleven snapshots on its first day, and then seven a day.
- It is at least four times as long as that snapshot took, so these snapshots run for at most a fifth of the time.

During a pause, the log grows beyond the limit. Only the time of a recovery depends on these decisions.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from datetime import datetime, timedelta
from itertools import pairwise
from typing import Final

from threefold.kernel.lsn import Lsn
from threefold.protect.reports.files_beacon import BeaconSeen, SetStatus, WantedSet
from threefold.protect.reports.leader_beacon import LeaderStatus
from threefold.recover.estimate.estimate import DEFAULT_LOG_BYTES_S, Rates, Sizes, Times, estimate, until_work
from threefold.recover.plan.replay_plan import segment_begin
from threefold.storage.vault.manifest import Summary

_MIN_SEGMENTS: Final = 3  # even the snapshot of an idle database needs a segment or two
_MAX_LOG_BYTES_S: Final = 3 * DEFAULT_LOG_BYTES_S  # a drill can measure far more on segments that are mostly empty
_COUNTED: Final = timedelta(days=1)
_MAX_DOUBLED_PAUSE: Final = timedelta(hours=4)
_MAX_DOUBLINGS: Final = 16
_PAUSE_PER_DURATION: Final = 4


@dataclass(frozen=True, slots=True)
class SnapshotAttempt:
    """The period of a snapshot, or of a failed attempt to take one."""

    began: datetime
    ended: datetime


def allowed_log_bytes(max_replay_s: float, rates: Rates, snapshot: Summary) -> int:
    """Compute how much log may follow ``snapshot``."""
    rate = min(rates.log_bytes.per_second, _MAX_LOG_BYTES_S)
    return max(int(max_replay_s * rate), _MIN_SEGMENTS * snapshot.segment_size)


def after_long_logs(snapshots: Sequence[Summary], allowed_bytes: int) -> list[Summary]:
    """Select the snapshots that followed more log than is allowed. A frequent schedule therefore causes no pause."""
    return [later for before, later in pairwise(snapshots) if later.stop - segment_begin(before) > allowed_bytes]


def all_attempts(own: Sequence[SnapshotAttempt], snapshots: Iterable[Summary], now: datetime) -> list[SnapshotAttempt]:
    """Join this process's attempts with the snapshots that other processes took.

    A snapshot's start is by the clock of its process, and its end by the primary's. An attempt that seems to end over a
    day from now had a wrong clock, and is left out.
    """
    others = (each for each in snapshots if not any(one.began <= each.started <= one.ended for one in own))
    periods = (SnapshotAttempt(each.started, max(each.started, each.stopped)) for each in others)
    return [each for each in (*own, *periods) if each.ended < now + _COUNTED]


def recent(attempts: Iterable[SnapshotAttempt], now: datetime) -> list[SnapshotAttempt]:
    """Select the attempts that count for the pause."""
    return [each for each in attempts if each.ended > now - _COUNTED]


def pause_end(attempts: Iterable[SnapshotAttempt], max_replay_s: float, now: datetime) -> datetime:
    """Compute the earliest time for the next snapshot."""
    counted = recent(attempts, now)
    if not counted:
        return now
    last = max(counted, key=lambda each: each.ended)
    doubled_s = min(max_replay_s * 2 ** min(len(counted) - 1, _MAX_DOUBLINGS), _MAX_DOUBLED_PAUSE.total_seconds())
    pause = max(timedelta(seconds=doubled_s), _PAUSE_PER_DURATION * (last.ended - last.began))
    return last.ended + min(pause, _COUNTED)


@dataclass(frozen=True, slots=True)
class ReportedFiles:
    """The files of all sets, as their agents last reported them. ``unknown``: the sets without such a report."""

    count: int = 0
    size_bytes: int = 0
    unknown: tuple[str, ...] = ()


NO_FILES: Final = ReportedFiles()


@dataclass(frozen=True, slots=True)
class RecoveryOutlook:
    """A recovery of the newest state that would begin now, until people work.

    The time leaves out the ``unknown_sets`` of files.
    ``max_replay_seconds``: [snapshot] max_replay; None if it is off. ``log_too_long``: the log exceeds that limit.
    """

    seconds: Times
    sizes: Sizes
    rates: Rates
    unknown_sets: tuple[str, ...]
    max_replay_seconds: float | None
    log_too_long: bool


def outlook_of(
    usable: Sequence[Summary], log_end: Lsn, files: ReportedFiles, rates: Rates, max_replay_s: float | None = None
) -> RecoveryOutlook | None:
    """Estimate a recovery from the ``usable`` snapshots, which are oldest first. None if there is no snapshot."""
    if not usable:
        return None
    snapshot = next((each for each in reversed(usable) if not each.damaged_pages), usable[-1])  # as `recover` does
    sizes = sizes_of(snapshot, max(log_end - segment_begin(snapshot), 0), files)
    rates = with_line(rates, snapshot)
    newest_log = log_end - segment_begin(usable[-1])  # the leader counts from there: no snapshot repairs damaged pages
    too_long = max_replay_s is not None and newest_log > allowed_log_bytes(max_replay_s, rates, snapshot)
    return RecoveryOutlook(until_work(estimate(sizes, rates)), sizes, rates, files.unknown, max_replay_s, too_long)


def sizes_of(snapshot: Summary, log_bytes: int, files: ReportedFiles) -> Sizes:
    """Return the sizes of a recovery from ``snapshot``."""
    return Sizes(snapshot.size, log_bytes, files.count, files.size_bytes, snapshot.stored)


def with_line(rates: Rates, snapshot: Summary) -> Rates:
    """Add the speed of the line that ``snapshot`` has recorded to the rates of the drills."""
    return replace(rates, download=snapshot.download_rate)


def snapshots_of(leader: LeaderStatus, summaries: Iterable[Summary]) -> list[Summary]:
    """Select the snapshots of the log that this leader writes, oldest first, without reading that log."""
    log = leader.system_identifier, leader.part
    found = (each for each in summaries if (each.system_identifier, each.part) == log)
    reached = (each for each in found if each.timeline == leader.timeline or each.stop <= leader.settled)
    return sorted(reached, key=lambda each: (each.timeline, each.stop))


def stored_files(sets: Iterable[WantedSet], beacons: Mapping[str, BeaconSeen]) -> ReportedFiles:
    """Add up the files of the sets. The beacon of a lost agent counts too: a recovery is then most likely."""
    reports = {each.name: _last_report(each, beacons) for each in sets}
    known = [each for each in reports.values() if each is not None]
    unknown = tuple(name for name, report in reports.items() if report is None)
    return ReportedFiles(sum(each.files for each in known), sum(each.bytes for each in known), unknown)


def _last_report(wanted: WantedSet, beacons: Mapping[str, BeaconSeen]) -> SetStatus | None:
    beacon, _ = beacons.get(wanted.standby, (None, False))
    reports = (each for each in (beacon.sets if beacon else ()) if each.name == wanted.name)
    return next((each for each in reports if each.files or not each.starting), None)
