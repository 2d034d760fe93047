"""Estimates a recovery from what the stores alone hold, for the plan that `threefold recover` shows on a new machine.

It is among the drills' modules because it reads their rates.
"""

from __future__ import annotations

import asyncio
from typing import Final

from threefold.features.drill.reports.stored_reports import StoredReports
from threefold.health.rules.judged_sets import wanted_sets
from threefold.health.status.recovery_outlook import unsized_sets
from threefold.kernel.errors import ThreefoldError
from threefold.protect.components import Components
from threefold.protect.reports.files_beacon import find_agent
from threefold.protect.reports.line_report import bits
from threefold.recover.before.recovery_points import read_recovery_points
from threefold.recover.estimate.current_estimate import RecoveryOutlook, ReportedFiles, outlook_of, stored_files
from threefold.recover.estimate.estimate import about

_TIMEOUT_S: Final = 15.0
_LEFT_OUT: Final = "Add the time to install packages, to start the application, and for time-outs of a lost store."


def plan_estimate(outlook: RecoveryOutlook) -> str:
    """Say how long this recovery takes, and what the estimate does not know. The text is plain, and not wrapped."""
    rates = outlook.rates
    if rates.has_drill:
        condition = "if this machine and its line are as fast as in the last drill"
    elif rates.download:
        condition = f"if this line carries {bits(rates.download)}, as the old one did"
    else:
        condition = "plus the download, whose speed is unknown"
    takes = f"It takes {about(outlook.seconds.total)} until people work, {condition}."
    return " ".join([takes, _LEFT_OUT, *unsized_sets(outlook)])


async def estimate_from_stores(parts: Components) -> RecoveryOutlook | None:
    """Estimate a recovery of the latest point. This needs no primary and no leader, and writes nothing.

    Returns None without a usable snapshot, or if the stores do not answer in time. The recovery reports the cause.
    """
    try:
        async with asyncio.timeout(_TIMEOUT_S):
            points, files, rates = await asyncio.gather(
                read_recovery_points(parts.stores, parts.keyring, parts.clock, lambda _: None),
                reported_files(parts),
                StoredReports(parts.stores, parts.keyring, parts.clock).rates(),
            )
    except (TimeoutError, ThreefoldError):
        return None
    return outlook_of(points.usable, points.extent.end, files, rates) if points.extent else None


async def reported_files(parts: Components) -> ReportedFiles:
    """Read the sizes of the sets of files from the beacons of their agents."""
    sets = wanted_sets(parts.settings)
    standbys = {each.standby for each in sets}
    return stored_files(sets, {name: await find_agent(parts.stores, parts.keyring, name) for name in standbys})
