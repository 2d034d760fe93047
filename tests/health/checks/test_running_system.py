"""A system changes while it runs, and `status`, `check`, the metrics and the alerts show the same findings."""

import pytest

from tests.support.monitoring.receivers import webhook
from tests.support.monitoring.scraping import WAIT_S, answers, start
from tests.support.sites.protect_process import Site, site, until
from tests.support.waiting import Polls

pytestmark = pytest.mark.slow

TABLE = "unlogged-tables/postgres/public.cache"


async def shows(here: Site, *ids: str) -> dict:
    return await here.status_when(lambda found: {each["id"] for each in found["reasons"]} == set(ids))


async def test_findings_appear_everywhere_and_end_by_a_repair_or_an_acceptance() -> None:
    def events() -> list[str]:
        return [each["event"] for each in hook.accepted if each["fault"] == TABLE]

    with webhook() as hook:
        async with site() as here:
            secret = here.home / "hook"
            secret.touch(0o600)
            secret.write_text(hook.url)
            alerts = '[alerts]\nwebhook = "file:hook"\ndelay = "1s"\nrefresh = "2s"\n'
            here.configure(more=alerts)
            leader = start(here, "protect")
            await answers(leader, "/readyz", 200)
            await here.done("snapshot")
            await shows(here)

            await here.primary.sql("CREATE UNLOGGED TABLE cache ()")
            assert (await shows(here, TABLE))["protection"] == "degraded"
            await answers(leader, "/metrics", 200, f'id="{TABLE}"')
            await until(lambda: events() == ["fault_began"], "alert", WAIT_S)
            here.configure(system=f'accept = ["{TABLE}"]', more=alerts)
            assert [each["id"] for each in (await shows(here))["accepted"]] == [TABLE]
            await until(lambda: events() == ["fault_began", "fault_ended"], "end of the alert", WAIT_S)

            secret.chmod(0o644)
            await shows(here, "alerts/webhook")
            secret.chmod(0o600)
            await shows(here)


async def test_each_service_with_earlier_settings_is_named_until_its_restart() -> None:
    async with site(settings={"fsync": "on"}) as here:
        sentinel = start(here, "sentinel", "--name", "one")
        leader = await here.protect()
        await here.done("snapshot")
        await shows(here)
        here.configure(more='[alerts]\ndelay = "7s"')
        found = await shows(here, "settings-outdated/protect", "settings-outdated/sentinel")
        assert all("[alerts]" in each["cause"] for each in found["reasons"])
        checking = here.run("check", "--json")
        await checking.ended()
        assert "settings-outdated/sentinel" in checking.output
        leader.kill()
        await here.protect()
        await shows(here, "settings-outdated/sentinel")
        sentinel.kill()
        await shows(here)


async def test_the_leader_watches_a_new_set_without_a_restart() -> None:
    async with site(settings={"synchronous_standby_names": "FIRST 2 (threefold, threefold_files)"}) as here:
        leader = start(here, "protect")
        await until(here.leader, "the first beacon")
        await here.done("snapshot")
        (here.home / "uploads").mkdir()
        here.configure(more='[[files]]\nname = "uploads"\npath = "uploads"\n')
        await answers(leader, "/metrics", 200, 'id="files-agent/threefold_files"')
        async for _ in Polls("the hint to start the agent"):
            if "threefold files run" in str((await here.leader()).commits.problems):
                break
        here.run("files", "run", log="agent")
        await answers(leader, "/metrics", 200, 'state="protected",system="crm"} 1')
        await shows(here)
