"""The bound on the log and the estimate of a recovery, with PostgreSQL, three stores and the DRaaS server."""

from __future__ import annotations

import json
import re
from pathlib import Path

import pytest

from tests.support.console import console, request
from tests.support.ports import free_port
from tests.support.sites.drill_site import configure, start
from tests.support.sites.protect_process import Site, site, until
from tests.support.sites.upgrading import Build, earlier_build
from threefold.features.drill.stored_estimate import estimate_from_stores, plan_estimate
from threefold.kernel.local_files import store_memory
from threefold.protect.reports.store_memory import remember
from threefold.settings.sections.sections import load

ONE_SECOND = '[snapshot]\nmax_replay = "1s"\n'  # 80 MB at the default rate
BEFORE_ESTIMATES = "8f7ed48e"
SEGMENT = 16 * 2**20


async def write_segments(here: Site, count: int) -> None:
    """Advances the log quickly: each segment has one record."""
    for _ in range(count):
        await here.primary.sql("SELECT pg_logical_emit_message(true, 'test', ''), pg_switch_wal()")
    await here.caught_up()


async def printed(here: Site, *arguments: str) -> str:
    process = start(here, *arguments, COLUMNS="80")
    assert await process.ended() == 0, process.output
    return process.output


@pytest.mark.slow
async def test_the_leader_takes_a_snapshot_when_the_log_exceeds_the_limit():
    async with site(18) as here:
        here.configure(more=ONE_SECOND)
        leader = await here.protect()
        first = await here.done("snapshot")
        await write_segments(here, 5)
        await leader.wait_for_output("snapshot taken for max_replay")
        status = await here.status_when(lambda found: found["recovery_estimate"])
        assert status["snapshots"][0]["id"] == first["id"]
        assert len(status["snapshots"]) == 2
        assert status["recovery_estimate"]["sizes"]["log_bytes"] < 3 * SEGMENT
        assert status["recovery_estimate"]["log_too_long"] is False


@pytest.mark.slow
async def test_a_failed_snapshot_is_reported_and_repeated_and_commits_go_on():
    async with site(18) as here:
        here.configure(more=ONE_SECOND)
        leader = await here.protect()
        await here.done("snapshot")
        unreadable = here.primary.server.data_dir / "unreadable"
        unreadable.touch(mode=0)
        await write_segments(here, 5)
        await leader.wait_for_output("the snapshot for max_replay failed")
        assert "unreadable" in leader.output
        await leader.wait_for_output("the next snapshot follows a pause")
        await here.status_when(lambda found: (found["recovery_estimate"] or {}).get("log_too_long"))
        text = await printed(here, "status", "--verbose")
        hint = f"hint: run `threefold snapshot --config {here.config}`"
        assert f"to replay, more than [snapshot] max_replay = 1 s. {hint}" in " ".join(text.split()), text
        await write_segments(here, 1)
        unreadable.unlink()
        await leader.wait_for_output("snapshot taken for max_replay")


@pytest.mark.slow
async def test_a_drill_compares_the_estimate_and_its_rate_reaches_status_the_console_and_the_metrics(tmp_path):
    async with site(18) as here:
        configure(here, more='[snapshot]\nmax_replay = "off"\n[alerts]\nrefresh = "1s"\n')
        metrics = f"127.0.0.1:{free_port()}"
        await here.protect("--metrics-listen", metrics)
        assert (await here.done("status"))["recovery_estimate"] is None
        snapshot = await here.done("snapshot")
        await write_segments(here, 15)
        before = (await here.status_when(lambda found: found["recovery_estimate"]))["recovery_estimate"]
        sizes = before["sizes"]
        assert (sizes["snapshot_bytes"], sizes["log_bytes"] // SEGMENT) == (snapshot["bytes"], 16)
        assert before["seconds"]["total"] == pytest.approx(
            3 + snapshot["bytes"] / 150e6 + sizes["log_bytes"] / 80e6 + 15, abs=0.01
        )
        assert "  Default rates, not measured: snapshot 150 MB/s, log 80.0 MB/s, 3 s fixed.\n" in await printed(
            here, "status", "--verbose"
        )

        output = await printed(here, "drill", "run", "--verbose")
        assert re.search(r"Estimate +about 7 s to recover; measured [\d. ]+", output), output
        (file,) = (here.home / "drills/crm").glob("*/report.json")
        drill = json.loads(file.read_text())["drill"]
        timing, phases = drill["timing"], {each["name"]: each["seconds"] for each in drill["phases"]}
        assert timing["rates"] == before["rates"]
        assert timing["estimated"]["total"] == pytest.approx(before["seconds"]["total"] - 15, abs=0.1)
        assert timing["measured"]["total"] == pytest.approx(sum(phases.values()) - phases["application"], abs=0.01)
        rate = timing["next_rates"]["log_bytes"]
        assert rate["per_second"] == pytest.approx(sizes["log_bytes"] / timing["measured"]["log"], rel=0.01)
        assert "Estimated before the drill" in file.with_suffix(".html").read_text()

        status = await here.status_when(lambda found: found["recovery_estimate"] and found["drills"])
        after = status["recovery_estimate"]
        assert after["rates"] == timing["next_rates"]
        assert after["rates"]["snapshot_bytes"] == before["rates"]["snapshot_bytes"]  # too small to give a rate
        assert len(status["snapshots"]) == 1
        origin = f"Rates of the drill of {drill['began_at'][:10]}, on its machine {drill['scope']['machine']}: log"
        text = await printed(here, "status", "--verbose")
        assert origin in " ".join(text.split())
        assert (await here.done("drill", "run", "--dry-run"))["timing"]["rates"] == after["rates"]
        await _until_shown(here, origin, metrics, after["seconds"]["total"])
        await _released_build_reads(here, tmp_path)


@pytest.mark.slow
async def test_the_measured_line_reaches_status_and_a_machine_that_has_only_the_stores():
    async with site(18) as here:
        remember(load(here.config), download_rate=125_000)
        leader = await here.protect()
        async with here.parts() as parts:
            assert await estimate_from_stores(parts) is None
        snapshot = await here.done("snapshot")
        shown = (await here.status_when(lambda found: found["recovery_estimate"]))["recovery_estimate"]
        assert shown["seconds"]["snapshot"] == pytest.approx(snapshot["bytes_sent"] / 125_000, rel=0.1)
        assert "The line from the stores, as `init` measured it: 1.0 Mbit/s." in await printed(here, "status", "-v")

        leader.kill()
        here.destroy_primary()
        (here.config.parent / store_memory("crm")).unlink()
        here.stores["S3"].stop()
        async with here.parts() as parts:
            found = await estimate_from_stores(parts)
        assert found.seconds.total == pytest.approx(shown["seconds"]["total"], rel=0.05)
        assert "until people work, if this line carries 1.0 Mbit/s, as the old one did." in plan_estimate(found)


async def _until_shown(here: Site, origin: str, metrics: str, seconds: float) -> None:
    async def has_metric() -> bool:
        page = (await request(f"http://{metrics}/metrics")).html
        found = re.search(r"^threefold_recovery_estimate_seconds\S* (\S+)", page, re.MULTILINE)
        return bool(found) and float(found[1]) == pytest.approx(seconds, rel=0.02)

    async def has_tile() -> bool:
        text = (await running.get("/overview")).text
        return bool(re.search(r"Time to recover ?about \d", text)) and origin in text

    await until(has_metric, "estimate in the metrics")
    async with console(here) as running:
        await until(has_tile, "estimate in the console")


async def _released_build_reads(here: Site, folder: Path) -> None:
    """The released build verifies the new report, and this build the report that the released one adds."""
    configure(here)
    released = Build(here, earlier_build(BEFORE_ESTIMATES, folder))
    await released.run("drill", "verify")
    await released.run("drill", "list")
    assert "timing" not in await released.run("drill", "run")
    await here.done("drill", "verify")
    status = await here.status_when(lambda found: found["recovery_estimate"] and found["drills"])
    assert not status["recovery_estimate"]["rates"]["log_bytes"]["drill_at"]
    async with console(here) as running:
        for report in (here.home / "drills/crm").glob("0*"):
            assert "Signature verified" in (await running.get(f"/drills/{report.name}")).text
