"""Corrects the dates of snapshots that were taken while a clock was wrong, for the retention. Pure.

The order of the snapshots in the log depends on no clock. All functions take them in that order, oldest first. Where a
date is in doubt, they choose the one that keeps more.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from datetime import datetime, timedelta
from itertools import pairwise
from typing import Final

from threefold.storage.vault.manifest import Summary

_TOLERANCE: Final = timedelta(hours=1)
_DAY: Final = timedelta(days=1)


def is_in_future(snapshot: Summary, now: datetime) -> bool:
    """Decide whether the snapshot is dated later than clocks usually differ."""
    return snapshot.stopped > now + _TOLERANCE


def redated(snapshots: Sequence[Summary], now: datetime) -> list[Summary]:
    """Give each snapshot with an impossible date the latest possible one: that of its successor, or now.

    A date is impossible if it is in the future, or before that of an earlier snapshot. For example, the days 1, 367, 3
    become 1, 3, 3, and so do the days 1, -363, 3.
    """
    found: list[Summary] = []
    waiting: list[Summary] = []
    for snapshot in snapshots:
        waiting.append(snapshot)
        is_backdated = bool(found) and snapshot.stopped < found[-1].stopped - _TOLERANCE
        if not (is_backdated or is_in_future(snapshot, now)):
            found += [replace(each, stopped=snapshot.stopped) for each in waiting]
            waiting = []
    return found + [replace(each, stopped=now + _TOLERANCE) for each in waiting]


def begin_despite_jumps(snapshots: Sequence[Summary], window: timedelta) -> datetime:
    """Return the start of a window that ends at the last snapshot, if a long pause in it was a jump of the clock.

    A pause of more than two days counts as no time, unless the pause before it was at least half as long, as
    with weekly snapshots. Only the longest such pause counts so, and the window stays limited with any schedule.

    For example, with the days 1, 2, 3, 368, 369, a window of two days begins on day 2.
    """
    times = [each.stopped for each in snapshots]
    pauses = [later - earlier for earlier, later in pairwise(times)]
    begin = times[-1] - window
    jumps = [
        pause
        for index, pause in enumerate(pauses)
        if times[index + 1] > begin and pause > 2 * max([_DAY, *pauses[:index][-1:]])
    ]
    return begin - max(jumps, default=timedelta())
