"""What will break is said before it does, alike by `status`, `check`, the alerts and the metrics."""

from __future__ import annotations

import asyncio
from datetime import UTC, datetime
from pathlib import Path

import pytest

from tests.support.monitoring.receivers import tls_context
from tests.support.monitoring.scraping import answers, start
from tests.support.sites.guarded import guarded
from threefold.health.checks.forecast_facts import read_forecast
from threefold.protect.primary.active_site import PrimaryAddress


async def test_the_end_of_a_certificate_is_read_from_its_server_and_its_file(tmp_path: Path) -> None:
    context = tls_context(tmp_path / "store.pem")  # it ends tomorrow
    async with await asyncio.start_server(lambda _, writer: writer.close(), "127.0.0.1", ssl=context) as server:
        url = f"https://127.0.0.1:{server.sockets[0].getsockname()[1]}"
        places = {"store S1": url, "the authority": tmp_path / "store.pem", "store S2": "https://127.0.0.1:1"}
        found = await read_forecast(PrimaryAddress("host=127.0.0.1 port=1", "own"), places, datetime.now(UTC), 60)
    assert sorted(found) == ["certificate/store S1", "certificate/the authority"]
    assert "the certificate of store S1 ends in " in found["certificate/store S1"].text


@pytest.mark.slow
async def test_a_role_that_will_fail_is_reported_while_its_connections_work() -> None:
    async with guarded(max_wait="forever", files=False, alerts='refresh = "2s"') as system:
        here = system.here
        system.protect.kill()
        system.protect = start(here, "protect", "--take-over")
        await answers(system.protect, "/metrics", 200, 'state="protected",system="crm"} 1')
        changes = {
            "DO $$ BEGIN EXECUTE format('ALTER ROLE threefold VALID UNTIL %L', now() + '3d'); END $$": "expires in",
            "ALTER ROLE threefold PASSWORD 'rotated' VALID UNTIL 'infinity'": "cannot log in",
        }
        for statement, words in changes.items():
            await here.primary.sql(statement)
            check = here.run("status", "--check")
            assert (await check.ended(), words in check.output) == (1, True), check.output
            await answers(system.protect, "/metrics", 200, 'state="degraded",system="crm"} 1')
            if words == "expires in":
                findings = here.run("check", "--json")
                await findings.ended()
                assert words in findings.output
                assert words in (await system.alert("fault_began", "role"))["summary"]
