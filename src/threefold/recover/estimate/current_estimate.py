"""Applies the estimate to a system as it is now, for `threefold status`, the console and the metrics. Pure."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Final

from threefold.kernel.lsn import Lsn
from threefold.protect.reports.files_beacon import BeaconSeen, SetStatus, WantedSet
from threefold.protect.reports.leader_beacon import LeaderStatus
from threefold.recover.estimate.estimate import Rates, Sizes, Times, estimate
from threefold.recover.estimate.replay_limit import allowed_log_bytes
from threefold.recover.plan.replay_plan import segment_begin
from threefold.storage.vault.manifest import Summary


@dataclass(frozen=True, slots=True)
class ReportedFiles:
    """The files of all sets, as their agents last reported them. ``unknown``: the sets without such a report."""

    count: int = 0
    size_bytes: int = 0
    unknown: tuple[str, ...] = ()


NO_FILES: Final = ReportedFiles()


@dataclass(frozen=True, slots=True)
class RecoveryOutlook:
    """A recovery of the newest state that would begin now. The time leaves out the ``unknown_sets`` of files.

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
    sizes = Sizes(snapshot.size, max(log_end - segment_begin(snapshot), 0), files.count, files.size_bytes)
    newest_log = log_end - segment_begin(usable[-1])  # the leader counts from there: no snapshot repairs damaged pages
    too_long = max_replay_s is not None and newest_log > allowed_log_bytes(max_replay_s, rates, snapshot)
    return RecoveryOutlook(estimate(sizes, rates), sizes, rates, files.unknown, max_replay_s, too_long)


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
