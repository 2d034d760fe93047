"""The estimated time of a recovery, as `threefold status` and the console show it."""

from __future__ import annotations

from typing import Final

from threefold.health.status.system_status import ProtectionStatus
from threefold.kernel.output.words import duration, exact_duration
from threefold.protect.reports.line_report import bits
from threefold.recover.before.recovery_points import RecoveryPoints
from threefold.recover.estimate.current_estimate import RecoveryOutlook, outlook_of, snapshots_of
from threefold.recover.estimate.estimate import about, rates_sentences, sizes_text
from threefold.storage.vault.manifest import Summary

_LEFT_OUT: Final = "Add the time to install a new machine and to start the application."
LONG_LOG_HINT: Final = "run `threefold snapshot`; the leader's log says when it tries one"


def outlook_by_log(
    status: ProtectionStatus, points: RecoveryPoints, max_replay_s: float | None
) -> RecoveryOutlook | None:
    """Estimate a recovery up to the end of the log that was read. None if there is no usable snapshot."""
    if points.extent is None:
        return None
    return outlook_of(points.usable, points.extent.end, status.stored_files, status.rates, max_replay_s)


def outlook_by_leader(
    status: ProtectionStatus, summaries: tuple[Summary, ...], max_replay_s: float | None
) -> RecoveryOutlook | None:
    """Estimate a recovery up to the position in the leader's beacon, which needs no further request."""
    if (leader := status.leader) is None:
        return None
    usable = snapshots_of(leader, summaries)
    return outlook_of(usable, leader.settled, status.stored_files, status.rates, max_replay_s)


def basis(outlook: RecoveryOutlook) -> list[str]:
    """State the sizes and the rates on which the estimate rests, and what it leaves out."""
    rates = outlook.rates
    return [
        f"{sizes_text(outlook.sizes)}.",
        *unsized_sets(outlook),
        *rates_sentences(rates, outlook.sizes),
        f"The start of the protection: {duration(outlook.seconds.protection)}.",
        *([] if rates.has_drill or rates.download else ["Without the download: no drill has measured the line."]),
        "Without the time-outs of a lost store.",
        _LEFT_OUT,
    ]


def brief_sentences(outlook: RecoveryOutlook) -> list[str]:
    """Say how long it would take until people work, and what the estimate does not know."""
    rates = outlook.rates
    if rates.has_drill:
        condition = "judging by a drill"
    elif rates.download:
        condition = f"on a line of {bits(rates.download)}"
    else:
        condition = "plus the download: no drill has measured the line"
    takes = f"It would take {about(outlook.seconds.total)} until people work, {condition}."
    return [takes, _LEFT_OUT, *unsized_sets(outlook)]


def unsized_sets(outlook: RecoveryOutlook) -> list[str]:
    """Name the sets of files that the estimate leaves out."""
    return [f"Without the files of {name}: their size is unknown." for name in outlook.unknown_sets]


def long_log(outlook: RecoveryOutlook) -> str:
    """Say that the log exceeds the limit; empty if it does not."""
    if not outlook.log_too_long:
        return ""
    limit = exact_duration(outlook.max_replay_seconds or 0)
    return f"The log takes {about(outlook.seconds.log)} to replay, more than [snapshot] max_replay = {limit}."
