"""When the guard leaves. The simulation covers when it stands in."""

from __future__ import annotations

import pytest

from threefold.protect.guard.policy import Policy, Reading
from threefold.protect.primary.active_site import RESERVE_SESSION
from threefold.protect.primary.agent_links import WalSender
from threefold.protect.production.standing import DescribedServer


@pytest.mark.parametrize(("lag_s", "limit_s", "after_s"), [(1, 30, 3), (5, 30, 48), (20, 30, None), (5, 5, None)])
def test_it_leaves_a_standby_that_keeps_up_within_the_limit(lag_s: int, limit_s: int, after_s: int | None) -> None:
    policy, left_after = Policy(), None
    for now in range(100, 400):
        position = 1000 * (now - lag_s)
        sender = WalSender("threefold", "streaming", "quorum", True, position, None, position, 1)
        if now == 200:
            policy.stands_in("threefold", now)
        policy.observe(Reading(DescribedServer(1, 1), "ANY 1 (threefold)", 1000 * now, (), (sender,)), now, limit_s)
        if now >= 200 and left_after is None and policy.is_protected_again(now):
            left_after = now - 200
    assert left_after == after_s


@pytest.mark.parametrize(
    ("max_senders", "held", "wanted"), [(10, 0, 2), (5, 0, 2), (4, 0, 1), (3, 0, 0), (3, 2, 2), (10, 3, 2)]
)
def test_reserves_leave_wal_senders_for_an_absent_standby_and_a_snapshot(
    max_senders: int, held: int, wanted: int
) -> None:
    server = WalSender("threefold", "streaming", "sync", ours=True)
    reserves = [WalSender(RESERVE_SESSION, "startup", "async", ours=False)] * held
    names = "FIRST 2 (threefold, threefold_files)"
    reading = Reading(DescribedServer(1, 1), names, 0, (), (server, *reserves), max_senders=max_senders)
    assert reading.reserves_wanted(held) == wanted
