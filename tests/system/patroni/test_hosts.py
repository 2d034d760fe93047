"""Three nodes in the dsn, of which one after the other hangs and returns."""

import pytest

from tests.support.patroni.site import patroni_site
from tests.support.waiting import until

pytestmark = pytest.mark.slow


async def test_commits_and_commands_go_on_whichever_host_hangs() -> None:
    async with patroni_site(nodes=3, dcs={}) as here:
        first, second, last = here.nodes
        await here.begin()
        await here.settled()
        last.suspend()
        await here.switch_over(second)
        await here.ledger.progress(second)
        print(f"switchover: commits waited {here.ledger.wait_after_promotion(second):.1f} s")
        await here.done("snapshot")
        last.resume()
        await here.settled()

        second.suspend()
        leader = await here.replace_leader()
        await here.ledger.progress(leader)
        print(f"hung leader: commits waited {here.ledger.wait_after_promotion(leader):.1f} s")
        assert leader in (first, last)
        confirmed = len(here.ledger.commits)
        second.resume()
        await until(lambda: second.ask("SELECT WHERE pg_is_in_recovery()"), "demotion of the host that has returned")
        await here.ledger.progress(leader)
        assert {each.node for each in here.ledger.commits[confirmed:]} == {leader.name}
        streams = "SELECT FROM pg_stat_replication WHERE application_name = 'threefold'"
        assert [node for node in here.nodes if await node.ask(streams)] == [leader]
