"""`threefold plan serve` follows a real fail-over and fail-back: one incident, its timeline, and the calls."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

from tests.support.monitoring.receivers import webhook
from tests.support.sites.offsite_plan import calls_section, crm_section, serve, write_plan
from tests.support.sites.protect_process import until
from tests.support.sites.two_sites import AWAY, HOME, two_sites

pytestmark = pytest.mark.slow


def steps(status: Any) -> list[tuple[int, str]]:
    entries = [entry for each in status["incidents"] for entry in each["entries"] if entry["kind"] == "switch"]
    return [(entry["data"]["number"], entry["data"]["step"]) for entry in entries]


@pytest.mark.parametrize("policy", ["confirm", "automatic"])
async def test_a_failed_site_opens_one_incident_and_moves_the_calls(policy: str) -> None:
    with webhook() as hook:
        async with two_sites(policy=policy) as sites:
            here = sites.here
            sites.more = crm_section(sites.ports[HOME], sites.ports[AWAY]) + calls_section(hook.url, automatic=True)
            sites.configure()
            await write_plan(here.primary)
            one, other, _ = await asyncio.gather(serve(here), serve(here), sites.agent())
            assert (await one.status(lambda status: status["plan"]))["incidents"] == []

            hook.status = 503
            here.primary.server.kill()
            await until(lambda: bool(hook.rejected), "a first switch of the calls", output=sites.output)
            hook.status = 204
            if policy == "confirm":
                waiting = await one.status(lambda status: any(each["entries"][1:] for each in status["incidents"]))
                assert "waits for a decision" in waiting["incidents"][0]["entries"][1]["text"]
                one.process.kill()
                await here.done("failover")
            await other.status(
                lambda status: (1, "protected") in steps(status) and status["calls"]["centre"] == "second"
            )

            await sites.agent(HOME, "--rebuild")
            await here.done("failback", "--until", "serving")
            status = await other.status(
                lambda status: (2, "serving") in steps(status) and status["calls"]["centre"] == "main"
            )
            (incident,) = status["incidents"]
            assert steps(status)[:6] == [
                *((1, each) for each in ("ordered", "fenced", "promoting", "serving", "protected")),
                (2, "ordered"),
            ]
            assert [each["to"] for each in hook.accepted] == ["second", "main"]
            assert [each["kind"] for each in incident["entries"]].count("detected") == 1
            assert incident["began_at"] <= incident["entries"][0]["at"]  # equal if the agent reported within 50 ms

            async def is_filed() -> bool:
                query = "SELECT count(*) FROM crm.incident_entries WHERE kind = 'calls' AND data ->> 'ok' = 'true'"
                return await sites.cluster(HOME).sql(query) == [(2,)]

            await until(is_filed, "both switches of the calls in the CRM", output=sites.output)
            rows = await sites.cluster(HOME).sql("SELECT id::text, restored_at > began_at FROM crm.incidents")
            assert rows == [(incident["id"], True)]
