"""The status names this machine's clock if that makes the leader seem silent."""

from dataclasses import replace
from datetime import datetime, timedelta
from unittest.mock import AsyncMock

import pytest

from tests.support.failover.samples import leader_status
from threefold.health.facts.fact_cache import FactCache
from threefold.health.rules.protection import Commits, assess
from threefold.health.status.seen import leader_seen
from threefold.health.status.status_checks import read_findings, with_own_clock
from threefold.kernel.clock import SystemClock
from threefold.kernel.errors import Unavailable
from threefold.kernel.output.finding import Finding, Severity
from threefold.protect.reports.check_results import Check


@pytest.mark.parametrize(("ahead", "is_named"), [(timedelta(minutes=2), False), (timedelta(days=365), True)])
async def test_a_beacon_that_seems_very_old_points_to_the_clock(ahead, is_named):
    async def wrong_clock():
        return [Finding("clock", Severity.WARNING, "ahead")]

    leader = leader_status()
    now = datetime.fromisoformat(leader.at) + ahead
    checks = with_own_clock([Check("clock", "", wrong_clock, ("clock",), every_s=10, of_leader=True)], leader, now)
    assert bool(await read_findings(checks, leader, FactCache(SystemClock()), 30)) == is_named
    (reason,) = assess(Commits(()), leader_seen(leader, Unavailable("silent"), now), ()).reasons
    assert ("clock" in reason.text) == is_named


def test_a_lost_site_is_not_blamed_on_the_clock():
    leader = leader_status()
    seen = leader_seen(leader, Unavailable("silent"), datetime.fromisoformat(leader.at) + timedelta(days=3))
    assert not any("clock" in each.text for each in assess(Commits(None), seen, ()).reasons)


async def test_a_right_clock_here_does_not_hide_the_wrong_one_of_the_leader():
    wrong = (Finding("clock", Severity.WARNING, "behind"),)
    leader = replace(leader_status(), checks={"clock": wrong})
    check = Check("clock", "", AsyncMock(return_value=[]), ("clock",), every_s=10, of_leader=True)
    checks = with_own_clock([check], leader, datetime.fromisoformat(leader.at) + timedelta(minutes=10))
    assert await read_findings(checks, leader, FactCache(SystemClock()), 30) == wrong
