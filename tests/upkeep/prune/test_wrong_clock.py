"""A wrong clock makes prune delete nothing early, and a corrected one makes it keep nothing for a year."""

from datetime import timedelta

import pytest

from tests.support.storage.pruning import DAY, SHORT_RETENTION, ManualClock, history, prune
from tests.support.storage.stored_data import KEYRING, T0
from threefold.kernel.lsn import Lsn
from threefold.kernel.output.progress import NoProgress
from threefold.storage.vault.manifest import Summary
from threefold.storage.vault.retention import RetentionPolicy, kept
from threefold.upkeep.prune.prune import Prune

YEAR = 365 * DAY


class WrongClock(ManualClock):
    error = timedelta()

    def now(self):
        return self.at + self.error


@pytest.mark.parametrize(
    ("days", "today", "is_trusted", "expected"),
    [
        ([1, 2, 3, 4, 5, 371, 372], 372, False, [3, 4, 5, 371, 372]),  # ahead, and no store can tell
        ([1, 2, 3, 4, 5, 371, 372], 372, True, [3, 4, 5, 371, 372]),  # stores in containers share the clock
        ([4, 5, 371, 372, 373, 374], 374, True, [371, 372, 373, 374]),  # the pause has left the window
        ([1, 2, 3, 4, -360, 6, 7], 7, True, [1, 2, 3, 4, -360, 6, 7]),  # was behind
        ([1, 2, 3, 4, -360, 6, 7, 8, 9], 9, True, [6, 7, 8, 9]),
        ([1, 367, 3, 4, 5, 6, 7], 7, True, [4, 5, 6, 7]),  # was ahead
        ([1, 2, -9, -8, -7, -6, -5], -5, False, [1, 2, -8, -7, -6, -5]),  # is behind
        ([7, 14, 21, 28, 35], 35, False, [28, 35]),  # weekly snapshots
        ([7, 7.1, 14, 14.1, 21, 21.1, 28, 28.1], 29, True, [14.1, 21, 21.1, 28, 28.1]),  # only one pause is left out
    ],
)
def test_the_window_keeps_its_length(days, today, is_trusted, expected):
    snapshots = [
        Summary(str(day), "", 7, 18, 2**24, 1, Lsn(number), Lsn(number), T0 + day * DAY, T0 + day * DAY, 0, 1)
        for number, day in enumerate(days)
    ]
    found = kept(snapshots, RetentionPolicy(3 * DAY, trusts_clock=is_trusted), T0 + today * DAY)
    assert [day for day in days if str(day) in found] == expected


@pytest.mark.parametrize("errors", [(0, 1), (1, 0)])
async def test_the_grace_period_passes_in_real_time(errors):
    system, clock = await history(5), WrongClock(T0 + 5 * DAY)
    pruning = Prune(system.stores, KEYRING, clock, NoProgress(), SHORT_RETENTION, boot="this")
    clock.error = errors[0] * YEAR
    assert (await pruning.run()).marked
    clock.error = errors[1] * YEAR
    assert not (await pruning.run()).deleted
    clock.at += DAY
    assert (await pruning.run()).deleted


async def test_a_mark_from_the_future_is_made_again_after_a_boot():
    system = await history(5)
    first = await prune(system, T0 + YEAR)
    again = await prune(system, T0 + 5 * DAY)
    assert (again.marked, again.deleted) == (first.marked, {})
    assert (await prune(system, T0 + 6 * DAY)).deleted
