"""The trend of the drills, and the verification on a host that has not run them."""

from __future__ import annotations

import asyncio
from pathlib import Path

from tests.support.sites.drill_reports import Machine, drill_result, storage_servers
from threefold.features.console.pages.drills_page import bars_of
from threefold.features.drill.reports.report_verification import verify_everywhere


def test_reports_of_another_host_are_verified_and_drawn(tmp_path: Path) -> None:
    async def check(drills: Machine, other: Machine) -> None:
        for days_ago, seconds in ((2, 40.0), (1, 20.0)):
            await drills.keep(drill_result(days_ago=days_ago, recovery_s=seconds))
        async with other.archive() as archive:
            found = await verify_everywhere(archive)
        assert (found.problems, found.compared) == ([], True)
        assert [bar.height for bar in bars_of(found.summaries)] == [90, 45]
        assert not other.reports.exists()

    with storage_servers(tmp_path) as stores:
        asyncio.run(check(Machine(tmp_path / "drills", stores, "crm"), Machine(tmp_path / "other", stores, "crm")))
