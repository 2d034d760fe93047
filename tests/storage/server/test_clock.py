"""The check of the clock, and prune's refusal, with the time of a real storage server."""

from datetime import timedelta

import pytest

from tests.support.sites.settings_text import load_good
from threefold.health.checks.clock_check import ClockCheck
from threefold.kernel.clock import SystemClock
from threefold.kernel.errors import Refused
from threefold.upkeep.prune.store_clocks import ClockComparison, policy_for_prune


class WrongClock(SystemClock):
    days = 0

    def now(self):
        return super().now() + timedelta(days=self.days)


@pytest.mark.parametrize(("days", "difference", "jump"), [(365, "ahead of", "ahead"), (-2, "behind", "back")])
async def test_a_wrong_clock_is_a_finding_until_its_correction(launch, tmp_path, days, difference, jump):
    server, clock = launch(), WrongClock()
    stores = (f'[[store]]\nname = "S{n}"\nurl = "s3://b{n}"\nendpoint = "{server.endpoint}"\n' for n in (1, 2, 3))
    settings = load_good(tmp_path, stores="".join(stores))
    check = ClockCheck(settings, clock).check
    assert await check() == []
    assert not (await policy_for_prune(settings, clock)).trusts_clock  # these stores share the machine's clock

    clock.days = days
    (found,) = await check()
    assert (found.id, found.cause.endswith(f"{difference} that of S1, S2, S3")) == ("clock", True)
    with pytest.raises(Refused, match="nothing was pruned"):
        await policy_for_prune(settings, clock)
    clock.days = 0
    assert await check() == []

    server.kill()
    clock.days = days
    (found,) = await check()
    assert found.cause.endswith(jump)
    clock.days = 0
    assert await check() == []


@pytest.mark.parametrize(
    ("differing", "confirming", "is_wrong"),
    [
        ("S1 S2", "S3", False),
        ("S2", "S1 S3", False),
        ("S1 S2", "", True),
        ("S1 S3", "S2", True),
        ("S3", "S1 S2", False),
    ],
)
def test_two_rented_servers_do_not_outvote_the_bucket(differing: str, confirming: str, is_wrong: bool) -> None:
    seconds = dict.fromkeys(differing.split(), 9000.0)
    assert ClockComparison(seconds, frozenset(confirming.split()), frozenset({"S1", "S2"})).is_wrong is is_wrong
