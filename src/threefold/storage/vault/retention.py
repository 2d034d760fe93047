"""Decides which snapshots to keep. Pure.

These snapshots are kept:

- all within the window for point-in-time recovery
- the newest one at or before the start of the window, which is needed to recover to the first moments of the window
- the last snapshot of each of the newest days, weeks, months and years that have one, as many as the policy says
- always the newest two
- in addition to a snapshot with damaged pages that is the newest or begins the window, the last one without them

The snapshots of days, weeks, months and years are *old copies*. They keep only their own log, unless the policy has
``log_between_copies``, which applies to all but the yearly ones. Without the log, no earlier snapshot can replace a
copy's damaged pages, so the last undamaged snapshot of each period stays too.

The newest snapshot is the one with the highest stop LSN in the newest part of the log. Days and the window use
``stopped``, which is a time of the primary's clock, like the target of a recovery. The window ends at the newest
snapshot or now, whichever is *earlier*. So no snapshot expires because a clock is ahead, or because no new snapshots
are taken.

The rules are applied to the recorded dates and to corrected ones (`redated`), and a snapshot stays if either keeps it.
A sudden long pause between snapshots does not count for the window: it may be a jump of a clock that the stores share.
If no other machine confirms this one's clock, snapshots that are dated in the future stay: it may be the present date
that is wrong.

A date needs a correction if the snapshot was taken while a clock was wrong. The order of the snapshots in the log
depends on no clock. The functions that correct dates take them in that order, oldest first. Where a date is in doubt,
they choose the one that keeps more.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from datetime import UTC, datetime, timedelta
from itertools import pairwise
from typing import Final

from threefold.storage.vault.manifest import Summary

_TOLERANCE: Final = timedelta(hours=1)
_DAY: Final = timedelta(days=1)

_MIN_KEPT: Final = 2  # snapshots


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


@dataclass(frozen=True, slots=True)
class RetentionPolicy:
    """The rules for how long snapshots are kept: the [retention] section of the settings.

    ``pitr`` is the length of the window for point-in-time recovery. ``trusts_clock`` says that a store on another
    machine confirms the time.
    """

    pitr: timedelta
    daily: int = 0
    weekly: int = 0
    monthly: int = 0
    grace: timedelta = timedelta(hours=24)
    trusts_clock: bool = True
    yearly: int = 0
    log_between_copies: bool = True


def window_begin(usable: Sequence[Summary], policy: RetentionPolicy, now: datetime) -> datetime:
    """Return the time at which the window for point-in-time recovery starts. ``usable`` must not be empty."""
    oldest_first = sorted(usable, key=_sort_key)
    begin = min(now, oldest_first[-1].stopped) - policy.pitr
    return min(begin, begin_despite_jumps(oldest_first, policy.pitr))


def kept(usable: Sequence[Summary], policy: RetentionPolicy, now: datetime) -> dict[str, str]:
    """Decide which snapshots to keep, and return the reason for each by its id.

    ``usable`` are all snapshots that can be restored. Other snapshots must not be included: otherwise one of them could
    be kept in place of a usable one.
    """
    future = {each.id: "dated in the future" for each in usable if is_in_future(each, now)}
    recorded = [each for each in usable if each.id not in future]
    corrected = redated(sorted(usable, key=_sort_key), now)
    why = _kept_by_dates(recorded, policy, now) | _kept_by_dates(corrected, policy, now)
    return why if policy.trusts_clock else future | why


def with_log(policy: RetentionPolicy) -> RetentionPolicy:
    """Return those rules of the policy whose snapshots keep all log after them."""
    if policy.log_between_copies:
        return replace(policy, yearly=0)
    return replace(policy, daily=0, weekly=0, monthly=0, yearly=0)


def _kept_by_dates(usable: Sequence[Summary], policy: RetentionPolicy, now: datetime) -> dict[str, str]:
    """Apply the policy to the dates that these snapshots have."""
    if not usable:
        return {}
    newest_first = sorted(usable, key=_sort_key, reverse=True)
    begin = window_begin(usable, policy, now)
    why: dict[str, str] = {}
    for snapshot in newest_first[:_MIN_KEPT]:
        why.setdefault(snapshot.id, "one of the newest two")
    for snapshot in newest_first:
        if snapshot.stopped > begin:
            why.setdefault(snapshot.id, "within the window")
    base = next((each for each in newest_first if each.stopped <= begin), None)
    if base is not None:
        why.setdefault(base.id, "the window begins with it")
    undamaged = [each for each in newest_first if not each.damaged_pages]
    for snapshot in (*undamaged[:1], *[each for each in undamaged if each.stopped <= begin][:1]):
        why.setdefault(snapshot.id, "the last one before those with damaged pages")
    return _old_copies(newest_first, policy) | why


def _old_copies(newest_first: Sequence[Summary], policy: RetentionPolicy) -> dict[str, str]:
    """Choose the daily, weekly, monthly and yearly copies, and return the reason for each by its id."""
    undamaged = [each for each in newest_first if not each.damaged_pages]
    why: dict[str, str] = {}
    for name, count, period, has_log in (
        ("day", policy.daily, _day, policy.log_between_copies),
        ("week", policy.weekly, _week, policy.log_between_copies),
        ("month", policy.monthly, _month, policy.log_between_copies),
        ("year", policy.yearly, _year, False),
    ):
        for snapshot in _last_of_each(newest_first, period, count):
            why.setdefault(snapshot.id, f"the last of its {name}")
        if not has_log:
            for snapshot in _last_of_each(undamaged, period, count):
                why.setdefault(snapshot.id, f"the last of its {name} without damaged pages")
    return why


def _last_of_each(newest_first: Sequence[Summary], period: Callable[[datetime], object], count: int) -> list[Summary]:
    """Return the last snapshot of each of the newest ``count`` days, weeks or months, as ``period`` defines them."""
    found: dict[object, Summary] = {}
    for snapshot in sorted(newest_first, key=lambda each: (each.stopped, _sort_key(each)), reverse=True):
        found.setdefault(period(snapshot.stopped.astimezone(UTC)), snapshot)
    return list(found.values())[:count]


def _sort_key(snapshot: Summary) -> tuple[int, int, datetime, str]:
    """Return the key that sorts snapshots from old to new.

    LSNs are comparable only within one part of the log, so the part comes first.
    """
    return snapshot.part, int(snapshot.stop), snapshot.stopped, snapshot.id


def _day(at: datetime) -> object:
    """Return a value that is equal for all times of one calendar day."""
    return at.date()


def _week(at: datetime) -> object:
    """Return a value that is equal for all times of one ISO week."""
    return tuple(at.isocalendar())[:2]


def _month(at: datetime) -> object:
    """Return a value that is equal for all times of one calendar month."""
    return at.year, at.month


def _year(at: datetime) -> object:
    """Return a value that is equal for all times of one calendar year."""
    return at.year
